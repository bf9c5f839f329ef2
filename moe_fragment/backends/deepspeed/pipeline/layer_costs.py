"""Measure the time and memory of each pipeline layer, and balance the stages accordingly."""

from __future__ import annotations

import copy
import statistics
import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Literal

import torch
from deepspeed.accelerator import get_accelerator
from torch.autograd.graph import saved_tensors_hooks

from moe_fragment.backends.deepspeed.pipeline.stages import (
    StageRange,
    copy_layer,
    parameters_of,
    pipeline_layers,
    run,
)
from moe_fragment.data.batch import Batch
from moe_fragment.experts.kernels import run_experts
from moe_fragment.models.loss import batch_options, token_losses
from moe_fragment.models.loss.chunked import chunked_head
from moe_fragment.models.materialize import Weights, find_quantized, materialize
from moe_fragment.models.moe_layers import expert_layers
from moe_fragment.models.tracing.layers import layer_type
from moe_fragment.placement import Placement
from moe_fragment.planning.cost_model.model_state import expert_parallel_state, zero_state
from moe_fragment.planning.pipeline_partition import minimax_partition
from moe_fragment.settings.deepspeed import is_bf16, offloads

_REPEATS = 3
_SLACK = 0.03
"""Fraction by which a partition may be slower than the fastest partition if it needs less memory."""


@dataclass(frozen=True)
class Cost:
    """The time and memory that one pipeline layer needs on one cluster."""

    seconds: float
    """Time for the forward and backward pass of one micro-batch."""
    state_bytes: float
    """Memory per rank for weights, gradients, master weights and optimizer state."""
    activation_bytes: float
    """Memory for the activations that one micro-batch saves for its backward pass."""


@dataclass(frozen=True)
class ParameterBytes:
    """The device memory that each rank of a stage needs for one of the stage's parameters."""

    trainable: float
    frozen: float

    def of(self, parameter: torch.Tensor) -> float:
        """Return the bytes for all elements of `parameter`."""
        return parameter.numel() * (self.trainable if parameter.requires_grad else self.frozen)


def parameter_bytes(
    config: Mapping[str, Any], width: int, *, on_cpu: bool, expert_shares: Sequence[float] | None = None
) -> ParameterBytes:
    """Return the planner's estimate for a resolved DeepSpeed configuration and a stage of `width` ranks.

    The estimate assumes AdamW's two moments, because a script chooses its optimizer after the model is partitioned.
    With `expert_shares`, it applies to routed experts under expert parallelism, on the rank with the largest share.
    """
    dtype: Literal["bf16", "fp32"] = "bf16" if is_bf16(config) else "fp32"
    if expert_shares is not None:
        state = expert_parallel_state(max(expert_shares) / sum(expert_shares), dtype)
    else:
        zero = config.get("zero_optimization", {}).get("stage", 1)
        state = zero_state(1, dtype, zero, width)
        if offloads(config) and not on_cpu:
            state = state.without_offloaded(zero)
    return ParameterBytes(trainable=state.total_bytes, frozen=state.weights)


def measure_costs(
    model: Any,
    config: Mapping[str, Any],
    placement: Placement,
    cluster: int,
    *,
    weights: Weights | None = None,
    width: int,
    sample: tuple[int, int],
    expert_shares: Sequence[float] | None = None,
) -> list[Cost]:
    """Return the cost of each pipeline layer of a complete model, by profiling a copy of one layer of each kind.

    A layer is timed with all its experts, since a token needs the same compute wherever its experts are placed. The
    memory estimate includes only the experts of `cluster`.

    Args:
        weights: the source of values for parameters on the meta device, loaded one layer at a time.
        width: number of ranks per stage.
        sample: (sequences, tokens per sequence) of a micro-batch.
        expert_shares: the relative share of the experts on each rank of a stage; None without expert parallelism.
    """
    device = torch.device(get_accelerator().current_device_name())
    dtype = torch.bfloat16 if is_bf16(config) else torch.float32
    on_cpu = device.type == "cpu"
    trunk = parameter_bytes(config, width, on_cpu=on_cpu)
    experts = parameter_bytes(config, width, on_cpu=on_cpu, expert_shares=expert_shares)
    quantized = _quantized_bytes(model, weights, expert_shares)
    profiles: dict[tuple[Any, ...], tuple[float, float]] = {}
    costs = []
    for index, state_bytes in enumerate(_state_bytes(model, placement, cluster, trunk, experts, quantized)):
        kind = _layer_kind(model, index, quantized)
        if kind not in profiles:
            profiles[kind] = _profile(*_load_layer(model, index, weights, device, dtype), sample)
        seconds, activation_bytes = profiles[kind]
        costs.append(Cost(seconds, state_bytes, activation_bytes))
    return costs


def _layer_kind(model: Any, index: int, quantized: Mapping[int, float]) -> tuple[Any, ...]:
    """Return a key that is equal for pipeline layers with the same computation, such as all sparse decoder layers."""
    decoder = model.base_model
    number = index - 1  # The embedding precedes the decoder layers.
    if not 0 <= number < len(decoder.layers):
        return (index,)
    layer = decoder.layers[number]
    return (
        layer_type(layer, number, decoder.config, len(decoder.layers)),
        getattr(layer, "gradient_checkpointing", None),
        tuple(quantized.get(id(parameter)) for parameter in layer.parameters()),
    )


def _load_layer(
    model: Any, index: int, weights: Weights | None, device: torch.device, dtype: torch.dtype
) -> tuple[Any, StageRange]:
    """Like `copy_layer`, but the copy is on `device` and ready to train."""
    piece, stage = copy_layer(model, index)
    if weights is not None:
        materialize(piece, weights, device=device, dtype=dtype)
    for layer in expert_layers(piece, may_have_none=True):
        if any(layer.quantized()):
            # transformers cannot compute with these. The copy avoids a reference cycle, which would keep them.
            layer.module.forward = partial(run_experts, copy.copy(layer.module))
    return piece.to(device, dtype).train(), stage


def _quantized_bytes(
    model: Any, weights: Weights | None, expert_shares: Sequence[float] | None
) -> dict[int, float]:
    """Return the bytes per rank of each parameter that will be quantized, by its `id`. ZeRO does not shard these."""
    quantized = find_quantized(weights)
    if quantized is None:
        return {}
    share = 1.0 if expert_shares is None else max(expert_shares) / sum(expert_shares)
    sizes = {}
    for name, layout in quantized.formats.items():
        stack = model.get_parameter(name)
        sizes[id(stack)] = share * stack.numel() * layout.bytes_per_weight
    return sizes


def _state_bytes(
    model: Any,
    placement: Placement,
    cluster: int,
    trunk: ParameterBytes,
    experts: ParameterBytes,
    quantized: Mapping[int, float],
) -> list[float]:
    """Return the memory per rank for the parameters that this cluster holds in each pipeline layer."""
    fractions = {
        id(stack): len(placement.experts_of(layer.index, cluster)) / placement.num_experts
        for layer in expert_layers(model)
        for _, stack in layer.stacked()
    }

    def size(parameter: torch.Tensor) -> float:
        if id(parameter) in fractions:
            return fractions[id(parameter)] * quantized.get(id(parameter), experts.of(parameter))
        return trunk.of(parameter)

    return [sum(map(size, parameters_of(piece.module))) for piece in pipeline_layers(model)]


def _profile(model: Any, stage: StageRange, sample: tuple[int, int]) -> tuple[float, float]:
    """Return the median time of a forward and backward pass in seconds, and the saved activations in bytes.

    `sample` is the (sequences, tokens per sequence) of the micro-batch to time.
    """
    device, vocabulary = next(model.base_model.buffers()).device, model.config.vocab_size
    dtype = next((p.dtype for p in model.parameters()), torch.float32)
    tokens = torch.randint(0, vocabulary, (sample[0], sample[1] + 1))
    batch = Batch.of(tokens, 0).to(device)
    times, saved_bytes = [], 0.0
    for _ in range(_REPEATS + 1):
        inputs = batch.input_ids
        if not stage.is_first:
            inputs = torch.randn(*sample, model.config.hidden_size, device=device, dtype=dtype)
            inputs.requires_grad_()
        storages: dict[int, int] = {}

        def keep(tensor: torch.Tensor, storages: dict[int, int] = storages) -> torch.Tensor:
            storages[tensor.untyped_storage().data_ptr()] = tensor.untyped_storage().nbytes()
            return tensor

        get_accelerator().synchronize()
        started = time.monotonic()
        with saved_tensors_hooks(keep, lambda tensor: tensor), chunked_head(model, batch.labels) as normalize:
            outputs, _ = run(model, stage, inputs, **batch_options(model, batch))
            loss = token_losses(normalize(outputs), batch) if stage.is_last else outputs
        loss.backward(torch.ones_like(loss))
        get_accelerator().synchronize()
        times.append(time.monotonic() - started)
        weights = {parameter.untyped_storage().data_ptr() for parameter in model.parameters()}
        saved_bytes = float(sum(size for at, size in storages.items() if at not in weights))
        model.zero_grad()
    return statistics.median(times[1:]), saved_bytes


def balance(
    costs_CN: Sequence[Sequence[Cost]], stages: int, micro_batches: int, forbidden: Collection[int] = ()
) -> list[int]:
    """Return the layer boundaries that make the slowest pipeline stage as fast as possible.

    `costs_CN[c][n]` is the cost of layer n on cluster c. All clusters use the same boundaries, because they wait for
    each other in every layer. No stage starts at a layer in `forbidden`.

    Among partitions that are almost equally fast, the one with the lowest peak memory wins. The estimate assumes 1F1B:
    a stage stores the activations of one micro-batch, plus one more for each later stage.
    """
    count = len(costs_CN[0])

    def seconds(_: int, low: int, high: int) -> float:
        return max(sum(cost.seconds for cost in costs_N[low:high]) for costs_N in costs_CN)

    def size(stage: int, low: int, high: int) -> float:
        in_flight = min(stages - stage, micro_batches)
        return max(
            sum(cost.state_bytes + in_flight * cost.activation_bytes for cost in costs_N[low:high])
            for costs_N in costs_CN
        )

    bound = (1 + _SLACK) * minimax_partition(count, stages, seconds, forbidden)[0]
    return minimax_partition(
        count,
        stages,
        lambda stage, low, high: (
            size(stage, low, high) if seconds(stage, low, high) <= bound else float("inf")
        ),
        forbidden,
    )[1]
