"""What each piece of a model costs on this cluster, measured, and the cut into stages that follows from it."""

from __future__ import annotations

import statistics
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from deepspeed.accelerator import get_accelerator
from torch.autograd.graph import saved_tensors_hooks

from moe_fragment.backends.deepspeed.pipeline.stages import StageRange, alone, parameters_of, pieces, run
from moe_fragment.data.batch import Batch
from moe_fragment.models.fragment import expert_layers
from moe_fragment.models.loss import token_losses
from moe_fragment.models.materialize import Weights, materialize
from moe_fragment.placement import Placement
from moe_fragment.planning.pipeline_partition import minimax_partition
from moe_fragment.settings.deepspeed import is_bf16

_REPEATS = 3
_SLACK = 0.03
"""How much slower than the fastest cut one may be that needs less memory."""


@dataclass(frozen=True)
class Cost:
    """What one piece costs on one cluster."""

    seconds: float
    """Forward and backward of a micro-batch."""
    state_bytes: float
    """Weights, gradients, master weights and moments of a rank."""
    activation_bytes: float
    """What a micro-batch keeps from its forward for its backward."""


def measure_costs(
    model: Any,
    config: Mapping[str, Any],
    placement: Placement,
    cluster: int,
    *,
    weights: Weights | None = None,
    width: int,
    sample: tuple[int, int],
) -> list[Cost]:
    """Run every piece of a model by itself, with all its experts: a token costs the same wherever its experts are.

    Args:
        model: whole; it stays as it is.
        config: DeepSpeed configuration.
        placement: of the experts, of which the cluster keeps its own.
        cluster: index of this one.
        weights: where those are that the model has on the meta device; each piece gets its own while it runs.
        width: ranks of a stage.
        sample: sequences and tokens per sequence of a micro-batch.
    """
    device = torch.device(get_accelerator().current_device_name())
    dtype = torch.bfloat16 if is_bf16(config) else torch.float32
    zero = config.get("zero_optimization", {}).get("stage", 1)
    # Master weights and two moments, fp32 gradients, working weights: each ZeRO stage shares out one more.
    item_bytes = sum(size / width if at < zero else size for at, size in enumerate((12, 4, dtype.itemsize)))
    frozen_bytes = dtype.itemsize / (width if zero == 3 else 1)
    frozen = _parameters(model, placement, cluster, trainable=False)
    found = []
    for index, parameters in enumerate(_parameters(model, placement, cluster, trainable=True)):
        piece, stage = alone(model, index)
        if weights is not None:
            materialize(piece, weights, device=device, dtype=dtype)
        seconds, activation_bytes = _run(piece.to(device, dtype).train(), stage, sample)
        found.append(Cost(seconds, parameters * item_bytes + frozen[index] * frozen_bytes, activation_bytes))
    return found


def _parameters(model: Any, placement: Placement, cluster: int, *, trainable: bool) -> list[float]:
    """Count the trainable or the frozen parameters that this cluster holds of each piece."""
    fractions = {
        id(stack): len(placement.experts_of(layer.index, cluster)) / placement.num_experts
        for layer in expert_layers(model)
        for _, stack in layer.stacked()
    }
    return [
        sum(
            parameter.numel() * fractions.get(id(parameter), 1.0)
            for parameter in parameters_of(piece.module)
            if parameter.requires_grad == trainable
        )
        for piece in pieces(model)
    ]


def _run(model: Any, stage: StageRange, sample: tuple[int, int]) -> tuple[float, float]:
    """Median seconds of forward and backward, and bytes kept between them."""
    device, vocabulary = next(model.base_model.buffers()).device, model.config.vocab_size
    dtype = next((p.dtype for p in model.parameters()), torch.float32)
    tokens = torch.randint(0, vocabulary, (sample[0], sample[1] + 1))
    batch = Batch.of(tokens, 0).to(device)
    times, kept = [], 0.0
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
        with saved_tensors_hooks(keep, lambda tensor: tensor):
            outputs, _ = run(model, stage, inputs)
            loss = token_losses(outputs, batch) if stage.is_last else outputs
        loss.backward(torch.ones_like(loss))
        get_accelerator().synchronize()
        times.append(time.monotonic() - started)
        weights = {parameter.untyped_storage().data_ptr() for parameter in model.parameters()}
        kept = float(sum(size for at, size in storages.items() if at not in weights))
        model.zero_grad()
    return statistics.median(times[1:]), kept


def balance(costs_CN: Sequence[Sequence[Cost]], stages: int, micro_batches: int) -> list[int]:
    """Bounds of the stages such that the slowest one, on whatever cluster, is as fast as can be; and of the cuts that
    are nearly as fast, the one whose fullest rank needs least.

    Stages of different clusters wait for each other in every layer, so one cut must suit all. A stage keeps the
    activations of as many micro-batches as there are stages from it to the last (1F1B).

    Args:
        costs_CN: of each piece on each cluster.
        stages: at most as many as there are pieces.
        micro_batches: of a step.
    """
    count = len(costs_CN[0])

    def seconds(_: int, low: int, high: int) -> float:
        return max(sum(cost.seconds for cost in costs_N[low:high]) for costs_N in costs_CN)

    def size(stage: int, low: int, high: int) -> float:
        flying = min(stages - stage, micro_batches)
        return max(
            sum(cost.state_bytes + flying * cost.activation_bytes for cost in costs_N[low:high])
            for costs_N in costs_CN
        )

    bound = (1 + _SLACK) * minimax_partition(count, stages, seconds)[0]
    return minimax_partition(
        count,
        stages,
        lambda stage, low, high: (
            size(stage, low, high) if seconds(stage, low, high) <= bound else float("inf")
        ),
    )[1]
