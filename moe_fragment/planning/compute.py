"""Seconds of compute of one rank, in parts that a simulator can place: trunk of a layer, expert rows, the two ends.

Model FLOPs over the rank's rate: 2 per matrix parameter forward and causal attention, the count of `parameters.py`
(forward and both backwards are its training FLOPs). Not here: small or skewed products that run below that rate,
kernel launches, the router's sort.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import NamedTuple

from moe_fragment.planning.activations import ITEM_BYTES
from moe_fragment.planning.fleet import Site
from moe_fragment.planning.job import Job
from moe_fragment.planning.parameters import attention_flops_per_token, count
from moe_fragment.planning.shape import ModelShape
from moe_fragment.schema import FieldError

ADAM_BYTES = 28
"""Bytes per parameter and step between accelerator and memory: gradient read, master and two moments read and written,
all fp32; the weight that is written comes on top. A fused kernel's traffic: others take more passes."""


class PartTimes(NamedTuple):
    """Seconds of one part of a model; forward again where it is recomputed."""

    forward_s: float
    activations_s: float
    """Backward of activations: the gradient of what came in."""
    parameters_s: float
    """Backward of parameters."""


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


def layer_times(job: Job, site: Site, *, tokens: float, updated_parameters: float = 0.0) -> LayerTimes:
    """Seconds of a rank's parts.

    A measured `site.step_s_per_token` scales all parts alike, such that forward, backward and recompute of the whole
    model with ``top_k`` rows per token take exactly that.

    Args:
        job: model, sequence length, checkpointing.
        site: where; its ``flops`` or ``step_s_per_token``, and ``memory_bytes_per_s``.
        tokens: of one rank in one micro-batch.
        updated_parameters: of one rank's optimizer, as `Memory` counts them.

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
    shape, counts = job.model, count(job.model)
    sparse = shape.num_layers - shape.dense_layers
    attention = attention_flops_per_token(shape, job.sequence_length) / 3 / shape.num_layers
    shared = 3 * shape.hidden_size * shape.shared_intermediate_size if sparse and not shape.shared_gate else 0

    def times(tokens: float, second: float) -> LayerTimes:
        """Seconds of a layer's parts at so many seconds per FLOP."""

        def part(parameters: int, of: float, scores: float = 0.0) -> PartTimes:
            matrices, scores = 2.0 * parameters * of * second, scores * of * second
            return PartTimes(matrices + scores, matrices + 2 * scores, matrices)

        return LayerTimes(
            trunk=part(counts.one_sparse_layer, tokens, attention if sparse else 0.0),
            shared=part(shared, tokens),
            dense=part(counts.one_dense_layer, tokens, attention if shape.dense_layers else 0.0),
            expert_row=part(counts.one_expert, 1),
            ends=part(counts.head_matrix + counts.last_norm, tokens),
            recomputes=job.activation_checkpointing,
            optimizer_s=updated_parameters
            * (
                (ADAM_BYTES + ITEM_BYTES[job.dtype]) / site.memory_bytes_per_s
                + (turning_flops(shape) * second if job.optimizer == "muon" else 0.0)
            ),
        )

    if site.step_s_per_token is None:
        return times(tokens, 1 / site.flops)
    if not 0 < site.step_s_per_token < math.inf:
        raise FieldError(
            "step_s_per_token", f"expected more than 0 for {site.name}, got {site.step_s_per_token}"
        )
    flops = times(1, 1).stage_s(dense=shape.dense_layers, sparse=sparse, rows=shape.top_k, ends=True)
    return times(tokens, site.step_s_per_token / flops)


def turning_flops(shape: ModelShape) -> float:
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
