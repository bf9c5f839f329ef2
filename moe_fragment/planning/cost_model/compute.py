"""Seconds of compute of one rank, in parts that a simulator can place: trunk of a layer, expert rows, the two ends.

Model FLOPs over the rank's rate in matrix products: 2 per matrix parameter forward and causal attention, the count of
`parameters.py` (forward and both backwards are its training FLOPs). Norms, gates, sorting and gathering move bytes
instead, in proportion to the activations that a part keeps. So narrow models and small experts reach less of the peak
than wide ones, and gain less from FP8. Not here: skewed loads, kernel launches.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import NamedTuple

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.activations import (
    ITEM_BYTES,
    dense_layer_bytes,
    row_bytes,
    sparse_layer_bytes,
)
from moe_fragment.planning.cost_model.model_state import GRADIENT_BYTES
from moe_fragment.planning.cost_model.parameters import attention_flops_per_token, count, count_trainable
from moe_fragment.planning.fleet import Site
from moe_fragment.planning.job import Job
from moe_fragment.planning.shape import ModelShape
from moe_fragment.schema import FieldError

ADAM_BYTES = 28
"""Bytes per parameter and step between accelerator and memory: gradient read, master and two moments read and written,
all fp32; the weight that is written comes on top. A fused kernel's traffic: others take more passes."""


PASSES = 12.0
"""Bytes that forward and backward move per byte of activations that is kept. Fitted, with `FP8_PASSES` and
`sites.PRODUCT_SHARE`, on the 13 published rates of docs/data/planner/fitted.json (`python -m benchmarks.planning.compute_fit`)."""
FP8_PASSES = 1.25
"""How many times as many in FP8, whose operands are measured, scaled and cast. Fitted with `PASSES`."""

HOST_UPDATE_S = 45e-9
"""Seconds per offloaded parameter and step, one thread: its gradient measured and scaled, and torch's AdamW. Measured
on 50 million parameters."""
HOST_BYTES_PER_S = 25e9
"""Between an accelerator and its host: an assumption, four fifths of PCIe 4 x16."""


class PartTimes(NamedTuple):
    """Seconds of one part of a model; forward again where it is recomputed."""

    forward_s: float
    activations_s: float
    """Backward of activations: the gradient of what came in."""
    parameters_s: float
    """Backward of trainable parameters."""


@dataclass(frozen=True, kw_only=True)
class LayerTimes:
    """What the tokens of one rank in one micro-batch take."""

    trunk: PartTimes
    """Attention, norms, router and shared experts of one layer with experts; 0 if there is none."""
    shared: PartTimes
    """The part of `trunk` that fills a wait for tokens: shared experts, but for gated ones, which come first."""
    dense: PartTimes
    """One layer without experts; 0 if there is none."""
    expert_row: PartTimes
    """One (token, expert) row of one layer."""
    ends: PartTimes
    """Last norm, head and loss; the embedding's look-up is free."""
    recomputes: bool
    """Whether layers run forward again in backward; the ends never do."""
    optimizer_s: float
    """One optimizer step, whatever the micro-batches; 0 where the accelerator's memory rate is unknown."""

    def stage_s(self, *, dense: int, sparse: int, rows: float, ends: bool) -> float:
        """Forward and backward of a stage with so many layers, so many expert rows in each of the sparse ones."""

        def whole(part: PartTimes) -> float:
            return sum(part) + self.recomputes * part.forward_s

        layers = dense * whole(self.dense) + sparse * (whole(self.trunk) + rows * whole(self.expert_row))
        return layers + ends * sum(self.ends)


def layer_times(
    job: Job,
    site: Site,
    *,
    tokens: float,
    updated_parameters: float = 0.0,
    candidate: Candidate | None = None,
) -> LayerTimes:
    """Seconds of a rank's parts.

    A measured `site.step_s_per_token` is spread over the parts by their FLOPs, such that the whole model with
    ``top_k`` rows per token takes exactly that, recomputed or not as it was measured.

    Args:
        job: model, sequence length, checkpointing.
        site: where; its ``flops`` or ``step_s_per_token``, and ``memory_bytes_per_s``.
        tokens: of one rank in one micro-batch.
        updated_parameters: of one rank's optimizer, as `Memory` counts them.
        candidate: whether it recomputes and offloads; None for as the job has it, and no offloading.

    Source: Kaplan et al. (arXiv:2001.08361, section 2.1): a matrix costs as much in each of forward, backward of
    activations and backward of parameters. Attention's scores have no parameters, but two inputs whose gradients are
    needed. Korthikanti et al. (arXiv:2205.05198, section 5): full recompute adds a forward.

    Raises:
        FieldError: tokens or parameters below zero, rates that are not above it.
    """
    for field, value in (("tokens", tokens), ("updated_parameters", updated_parameters)):
        if not 0 <= value < math.inf:
            raise FieldError(field, f"expected a number from 0, got {value}")
    for field, rate in (("flops", site.flops), ("memory_bytes_per_s", site.memory_bytes_per_s)):
        if not rate > 0:
            raise FieldError(field, f"expected more than 0 for {site.name}, got {rate}")
    shape, counts, trained = job.model, count(job.model), count_trainable(job.model)
    sparse = shape.num_layers - shape.dense_layers
    attention = attention_flops_per_token(shape, job.sequence_length) / 3 / shape.num_layers
    shared = 3 * shape.hidden_size * shape.shared_intermediate_size if sparse and not shape.shared_gate else 0
    trained_shared = shared * (trained.one_sparse_layer / max(1, counts.one_sparse_layer))

    item, recomputes = ITEM_BYTES[job.dtype], job.activation_checkpointing
    if candidate is not None:
        recomputes = candidate.recomputes(job)

    def times(tokens: float, second: float, byte_s: float = 0.0, fp8_s: float | None = None) -> LayerTimes:
        """Seconds of a layer's parts at so many seconds per FLOP, per byte, and per FLOP of matrices in FP8."""

        def part(
            parameters: int,
            trainable: float,
            of: float,
            kept: float,
            scores: float = 0.0,
            *,
            cast: bool = True,
        ) -> PartTimes:
            each, passes = (fp8_s, FP8_PASSES * PASSES) if fp8_s and cast else (second, PASSES)
            matrices = 2.0 * parameters * of * each
            rest = of * (scores * second + passes / 3 * kept * byte_s) if parameters else 0.0
            return PartTimes(matrices + rest, matrices + 2 * rest, 2.0 * trainable * of * each)

        optimizer_s = (ADAM_BYTES + item) / site.memory_bytes_per_s
        if candidate is not None and candidate.offload:
            # Every micro-batch's gradients go to the host and come back to be added to; weights come back once.
            crossing = 2 * GRADIENT_BYTES * candidate.micro_batches + item
            optimizer_s = crossing / HOST_BYTES_PER_S + HOST_UPDATE_S / site.host_speed
        if job.optimizer == "muon":
            optimizer_s += orthogonalization_flops(shape) * second
        return LayerTimes(
            trunk=part(
                counts.one_sparse_layer,
                trained.one_sparse_layer,
                tokens,
                sparse_layer_bytes(shape, item),
                attention,
            ),
            shared=part(shared, trained_shared, tokens, 0.0),
            dense=part(
                counts.one_dense_layer,
                trained.one_dense_layer,
                tokens,
                dense_layer_bytes(shape, item),
                attention,
            ),
            expert_row=part(counts.one_expert, trained.one_expert, 1, row_bytes(shape, item)),
            ends=part(
                counts.head_matrix + counts.last_norm,
                trained.head_matrix + trained.last_norm,
                tokens,
                item * shape.vocab_size,
                cast=False,
            ),
            recomputes=recomputes,
            optimizer_s=updated_parameters * optimizer_s,
        )

    if site.step_s_per_token is None:
        fp8_s = 1 / site.fp8_flops if job.fp8 and site.fp8_flops else None
        return times(tokens, 1 / site.flops, 1 / site.vector_bytes_per_s, fp8_s)
    if not 0 < site.step_s_per_token < math.inf:
        raise FieldError(
            "step_s_per_token", f"expected more than 0 for {site.name}, got {site.step_s_per_token}"
        )
    recomputed = job.activation_checkpointing if site.step_recomputed is None else site.step_recomputed
    second = site.step_s_per_token / _token_s(shape, replace(times(1, 1), recomputes=recomputed))
    return times(tokens, second)


def token_s(job: Job, site: Site) -> float:
    """Seconds that one rank computes for a token, whatever its layout."""
    return _token_s(job.model, layer_times(job, site, tokens=1))


def _token_s(shape: ModelShape, times: LayerTimes) -> float:
    sparse = shape.num_layers - shape.dense_layers
    return times.stage_s(dense=shape.dense_layers, sparse=sparse, rows=shape.top_k, ends=True)


def orthogonalization_flops(shape: ModelShape) -> float:
    """FLOPs per parameter of a model for which Muon orthogonalises its matrices, in one step.

    Five times, an n x m matrix (n <= m) is multiplied with its own transpose, the n x n product with itself, and that
    with the matrix: 4 n^2 m + 2 n^3 FLOPs.
    """
    counts, width = count(shape), shape.hidden_size

    def of(parameters: float, inner: int | None) -> float:
        small, large = sorted((width, inner or width))
        return parameters * 5 * (4 * small + 2 * small**2 / large)

    rest = counts.trunk - counts.embedding - counts.head - counts.attention
    return (
        of(counts.attention, shape.num_heads * shape.head_width)
        + of(counts.experts, shape.moe_intermediate_size)
        + of(rest, shape.intermediate_size if shape.dense_layers else shape.shared_intermediate_size)
    ) / counts.total
