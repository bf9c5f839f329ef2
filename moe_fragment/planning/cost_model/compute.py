"""Compute time of one rank, by model component.

Matmuls are bound by FLOP/s. Norms, gating and token permutation are bound by memory bandwidth, in proportion to the
saved activations. Narrow models and small experts therefore reach a lower MFU and gain less from FP8.

This package's GPUs also accumulate gradients (`accumulation`), and wait for their host (`host`) where it is slower.

Not modelled: small or skewed expert batches, FP8's savings in memory and traffic, the fused kernels of recurrent
layers, and Muon's communication. An offloaded optimizer is assumed not to overlap with compute, which is unverified.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import NamedTuple

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.accumulation import accumulation_bytes
from moe_fragment.planning.cost_model.activations import ITEM_BYTES, row_traffic_bytes
from moe_fragment.planning.cost_model.host import FORWARD_SHARE, HostTimes, host_times
from moe_fragment.planning.cost_model.layer_types import MeanLayer, mean_layer
from moe_fragment.planning.cost_model.model_state import GRADIENT_BYTES
from moe_fragment.planning.cost_model.muon import MUON_BYTES, exact_s, orthogonalization_flops
from moe_fragment.planning.cost_model.parameters import count, count_trainable
from moe_fragment.planning.cost_model.quantized_experts import dequantization_s
from moe_fragment.planning.fleet import Site
from moe_fragment.planning.job import Job
from moe_fragment.planning.shape import ModelShape
from moe_fragment.schema import FieldError
from moe_fragment.settings.activation_checkpointing import Level

ADAM_BYTES = 28
"""Memory traffic per parameter of a fused Adam step: it reads the fp32 gradient, and reads and writes the master
weight and both moments. Writing the compute-dtype weight is counted separately."""
BOOKKEEPING_BYTES = 32
"""Further traffic per parameter and step, with which this package clips and zeroes gradients and checks weights."""

PASSES = 12.0
"""Bytes of memory traffic in forward and backward per byte of saved activations. Fitted together with `FP8_PASSES` and
`sites.PRODUCT_SHARE` on 13 published throughputs by `python -m benchmarks.planning.compute_fit`."""
FP8_PASSES = 1.25
"""Factor by which FP8 scaling and casting increase memory traffic. Fitted with `PASSES`."""

HOST_UPDATE_S = 45e-9
"""Single-thread seconds per offloaded parameter for gradient clipping and AdamW. Measured on 50M parameters."""
HOST_BYTES_PER_S = 25e9
"""Host-to-accelerator bandwidth, assumed to be 80 % of PCIe 4 x16."""


class PartTimes(NamedTuple):
    """Forward and backward times of one model component, excluding the recomputation of whole layers."""

    forward_s: float
    activations_s: float
    """Backward time for input gradients (dgrad), including what selective checkpointing recomputes."""
    parameters_s: float
    """Backward time for weight gradients (wgrad)."""


@dataclass(frozen=True, kw_only=True)
class LayerTimes:
    """Compute times of one rank for one micro-batch, by model component."""

    trunk: PartTimes
    """Time for the attention, norms, router and shared experts of one MoE layer."""
    shared: PartTimes
    """Time for ungated shared experts, the part of `trunk` that can overlap with communication. Gated shared experts
    run before the communication starts."""
    dense: PartTimes
    expert_row: PartTimes
    """Time for one (token, expert) pair."""
    ends: PartTimes
    """Time for the final norm, output head and loss. The embedding lookup is free."""
    recomputed_share: float
    """The share of the decoder layers that backward recomputes whole. The output head never is."""
    optimizer_s: float
    """Time for one optimizer step. Memory access time is omitted if the memory bandwidth is unknown."""
    host_wait_s: float = 0.0
    """The part of all layers' times in which the device waits for its host, including recomputation."""

    def stage_s(self, *, dense: int, sparse: int, rows: float, ends: bool) -> float:
        """Return the seconds that a pipeline stage needs for one forward and backward pass.

        Args:
            dense: the number of dense layers in the stage.
            sparse: the number of MoE layers in the stage.
            rows: the number of token-to-expert assignments that each MoE layer processes.
            ends: whether to include work outside the transformer layers, such as the output head.
        """

        def total_s(part: PartTimes) -> float:
            return sum(part) + self.recomputed_share * part.forward_s

        layers = dense * total_s(self.dense) + sparse * (
            total_s(self.trunk) + rows * total_s(self.expert_row)
        )
        return layers + ends * sum(self.ends)


def layer_times(
    job: Job,
    site: Site,
    *,
    tokens: float,
    updated_parameters: float = 0.0,
    candidate: Candidate | None = None,
    experts_held: int = 0,
) -> LayerTimes:
    """Estimate the compute time of each model component on one rank.

    A forward pass has two costs. The weight matmuls take 2 FLOPs per parameter and token. The remaining work is
    attention, plus memory traffic in proportion to the saved activations. Backward doubles both costs, and half of its
    matmul time goes to weight gradients (Kaplan et al., arXiv:2001.08361, section 2.1). Activation checkpointing adds
    one forward pass for each recomputed layer (arXiv:2205.05198, section 5). A layer with selective checkpointing
    repeats only the memory traffic of the activations that it has not saved.

    If `site.step_s_per_token` holds a measured time, that time is instead split among the components by their FLOPs.

    Args:
        tokens: tokens per rank and micro-batch.
        updated_parameters: number of parameters that this rank's optimizer updates.
        candidate: the training configuration to evaluate. With None, the optimizer is not offloaded, `job` decides
            the level of activation checkpointing, and neither accumulation nor the host is charged.
        experts_held: the experts per layer whose gradients the cluster accumulates.
    """
    for field, value in (("tokens", tokens), ("updated_parameters", updated_parameters)):
        if not 0 <= value < math.inf:
            raise FieldError(field, f"expected a finite non-negative number, got {value}")
    for field, rate in (("flops", site.flops), ("memory_bytes_per_s", site.memory_bytes_per_s)):
        if not rate > 0:
            raise FieldError(field, f"expected more than 0 for cluster {site.name}, got {rate}")
    shape, counts, trained = job.model, count(job.model), count_trainable(job.model)
    sparse = shape.num_layers - shape.dense_layers
    shared = 0
    if sparse and not shape.shared_gate:
        shared = (3 if shape.gated_experts else 2) * shape.hidden_size * shape.shared_intermediate_size
    trained_shared = shared * (trained.one_sparse_layer / max(1, counts.one_sparse_layer))

    item = ITEM_BYTES[job.dtype]
    level = job.activation_checkpointing if candidate is None else candidate.checkpointing_level(job)
    share = shape.recomputed_share(level) if candidate is None else candidate.recomputed_share(job)
    attended = job.packed_length or job.attention_length
    dense_layer = mean_layer(shape, attended, item, has_experts=False)
    moe_layer = mean_layer(shape, attended, item, has_experts=True)

    def times(tokens: float, flop_s: float, byte_s: float = 0.0, fp8_s: float | None = None) -> LayerTimes:
        """Estimate each model component's compute time for `tokens` tokens.

        Args:
            flop_s: seconds per FLOP.
            byte_s: seconds per byte of memory traffic.
            fp8_s: seconds per FLOP in FP8 matmuls, or None without FP8.
        """

        def part(
            parameters: int,
            trainable: float,
            rows: float,
            saved: float,
            scores: float = 0.0,
            *,
            cast: bool = True,
        ) -> PartTimes:
            matmul_s, passes = (fp8_s, FP8_PASSES * PASSES) if fp8_s and cast else (flop_s, PASSES)
            matrices = 2.0 * parameters * rows * matmul_s
            rest = rows * (scores * flop_s + passes / 3 * saved * byte_s) if parameters else 0.0
            return PartTimes(matrices + rest, matrices + 2 * rest, 2.0 * trainable * rows * matmul_s)

        head, trained_head = counts.head_matrix + counts.last_norm, trained.head_matrix + trained.last_norm
        return LayerTimes(
            trunk=part(
                counts.one_sparse_layer,
                trained.one_sparse_layer,
                tokens,
                moe_layer.saved_bytes,
                moe_layer.mixing_flops,
            ),
            shared=part(shared, trained_shared, tokens, 0.0),
            dense=part(
                counts.one_dense_layer,
                trained.one_dense_layer,
                tokens,
                dense_layer.saved_bytes,
                dense_layer.mixing_flops,
            ),
            expert_row=part(counts.one_expert, trained.one_expert, 1, row_traffic_bytes(shape, item)),
            ends=part(head, trained_head, tokens, item * shape.vocab_size, cast=False),
            recomputed_share=0.0,
            optimizer_s=_optimizer_s(job, site, candidate, updated_parameters, flop_s),
        )

    def checkpointed(
        plain: LayerTimes, tokens: float, byte_s: float, level: Level, share: float
    ) -> LayerTimes:
        """Add recomputation to `plain`. `share` of the layers are recomputed whole, and the others selectively."""
        if not level:
            return plain
        recomputed_byte_s = (1 - share) * tokens * PASSES / 3 * byte_s

        def part(times: PartTimes, layer: MeanLayer) -> PartTimes:
            return times._replace(
                activations_s=times.activations_s + recomputed_byte_s * layer.recomputable_bytes
            )

        return replace(
            plain,
            trunk=part(plain.trunk, moe_layer),
            dense=part(plain.dense, dense_layer),
            recomputed_share=share,
        )

    if site.step_s_per_token is None:
        byte_s = site.slowdown / site.vector_bytes_per_s
        fp8_s = site.slowdown / site.fp8_flops if job.fp8 and site.fp8_flops else None
        estimate = times(tokens, site.slowdown / site.flops, byte_s, fp8_s)
        estimate = checkpointed(estimate, tokens, byte_s, level, share)
        if candidate is None:
            return estimate
        if job.expert_format is not None:
            estimate = _with_dequantization(estimate, dequantization_s(job, site, candidate))
        if site.slowdown > 1:
            estimate = _with_accumulation(estimate, job, site, candidate, experts_held)
        return _with_host(estimate, shape, host_times(job, site, candidate), tokens)
    if not 0 < site.step_s_per_token < math.inf:
        raise FieldError(
            "step_s_per_token", f"expected more than 0 for cluster {site.name}, got {site.step_s_per_token}"
        )
    measured = job.activation_checkpointing if site.step_recomputed is None else site.step_recomputed
    flops_per_byte = site.flops / site.vector_bytes_per_s if site.vector_bytes_per_s < math.inf else 0.0
    flops = checkpointed(times(1, 1), 1, flops_per_byte, measured, shape.recomputed_share(measured))
    flop_s = site.step_s_per_token / _token_s(shape, flops)
    estimate = checkpointed(times(tokens, flop_s), tokens, flops_per_byte * flop_s, level, share)
    if candidate is None:
        return estimate
    return _with_host(estimate, shape, host_times(job, site, candidate), tokens)


def _optimizer_s(
    job: Job, site: Site, candidate: Candidate | None, parameters: float, flop_s: float
) -> float:
    """Return the time in which a rank updates its `parameters`."""
    item = ITEM_BYTES[job.dtype]
    is_ours = site.host_slowdown > 0
    parameter_s = (ADAM_BYTES + item + is_ours * BOOKKEEPING_BYTES) / site.memory_bytes_per_s
    if candidate is not None and candidate.offload:
        # Gradients cross to the host and back in every micro-batch for accumulation; weights return once.
        crossing = 2 * GRADIENT_BYTES * candidate.micro_batches + item
        parameter_s = crossing / HOST_BYTES_PER_S + HOST_UPDATE_S / site.host_speed
    if job.optimizer == "muon":
        parameter_s += orthogonalization_flops(job.model) * flop_s
        parameter_s += is_ours * MUON_BYTES[job.compile] / site.memory_bytes_per_s
    return parameters * parameter_s + (0.0 if candidate is None else exact_s(job, site, candidate))


def _with_dequantization(times: LayerTimes, seconds: float) -> LayerTimes:
    """Add `seconds` to each pass through an MoE layer. They count as the trunk's, being independent of routing."""
    trunk = times.trunk._replace(
        forward_s=times.trunk.forward_s + seconds, activations_s=times.trunk.activations_s + seconds
    )
    return replace(times, trunk=trunk)


def _with_accumulation(
    times: LayerTimes, job: Job, site: Site, candidate: Candidate, experts_held: int
) -> LayerTimes:
    """Add the time to accumulate gradients. The experts' counts as the trunk's, being independent of routing."""
    trained = count_trainable(job.model)
    trunk_bytes = accumulation_bytes(site, candidate)
    experts_bytes = experts_held * trained.one_expert * accumulation_bytes(site, candidate, is_expert=True)

    def add(part: PartTimes, moved_bytes: float) -> PartTimes:
        return part._replace(parameters_s=part.parameters_s + moved_bytes / site.memory_bytes_per_s)

    return replace(
        times,
        dense=add(times.dense, trained.one_dense_layer * trunk_bytes),
        trunk=add(times.trunk, trained.one_sparse_layer * trunk_bytes + experts_bytes),
        ends=add(times.ends, (trained.embedding + trained.head) * trunk_bytes),
    )


def _with_host(times: LayerTimes, shape: ModelShape, host: HostTimes, tokens: float) -> LayerTimes:
    """Lengthen the layers' times until the forward and the backward pass each take as long as the host needs.

    The host runs ahead of the device, so it is compared with whole passes instead of single layers.
    """
    if not (host_s := host.total_s(shape)):
        return times
    dense = shape.dense_layers
    sparse = len(shape.moe_layers)
    parts = ((dense, times.dense), (sparse, times.trunk), (sparse * tokens * shape.top_k, times.expert_row))
    forward_s = sum(number * part.forward_s for number, part in parts)
    backward_s = sum(number * sum(part) for number, part in parts) - forward_s
    forward_wait = max(0.0, FORWARD_SHARE - forward_s / host_s)
    backward_wait = max(0.0, 1 - FORWARD_SHARE - backward_s / host_s)

    def add(part: PartTimes, layer_s: float) -> PartTimes:
        return part._replace(
            forward_s=part.forward_s + forward_wait * layer_s,
            activations_s=part.activations_s + backward_wait * layer_s,
        )

    return replace(
        times,
        dense=add(times.dense, host.dense_s),
        trunk=add(times.trunk, host.moe_s),
        host_wait_s=((1 + times.recomputed_share) * forward_wait + backward_wait) * host_s,
    )


def token_s(job: Job, site: Site) -> float:
    """Return one rank's compute time per token for the whole model, ignoring parallelism."""
    return _token_s(job.model, layer_times(job, site, tokens=1))


def _token_s(shape: ModelShape, times: LayerTimes) -> float:
    sparse = shape.num_layers - shape.dense_layers
    return times.stage_s(dense=shape.dense_layers, sparse=sparse, rows=shape.top_k, ends=True)
