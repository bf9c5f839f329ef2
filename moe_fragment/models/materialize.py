"""Materialize a meta-device model one parameter at a time, directly on the target device.

The model is built without storage, then split into stages and fragmented, so that a rank reads only the weights that it
keeps. Under ZeRO-3 and FSDP2 each parameter is partitioned before the next is read: no rank holds two complete
parameters. The ranks then also divide the reading of pretrained weights among themselves.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Protocol, runtime_checkable

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.tensor import DTensor

from moe_fragment.heap import trim_heap
from moe_fragment.models.dtensor_shards import local_shard, shard_bounds, sharded_like
from moe_fragment.models.fragmented import Fragmented
from moe_fragment.models.fsdp_support import is_fully_sharded
from moe_fragment.models.lora import Adapters, base_name
from moe_fragment.models.meta_init import DeferredWeights
from moe_fragment.wire_formats.blocks import WeightFormat

_MIN_SHARED_BYTES = 2**14
"""Each rank reads smaller tensors itself, which is cheaper than a collective."""


class Weights(Protocol):
    """A source of initial values for a model that was built on the meta device.

    It covers the parameters and buffers of the whole model. Each rank reads only the tensors that it needs.
    """

    def read(self, name: str, rows: Sequence[int] | None = None) -> torch.Tensor | None:
        """Return the values of the parameter or buffer `name`, or None if the model already has them.

        Expert weights are stacked along the first dimension. If `rows` is given, only those experts are read.
        """


@runtime_checkable
class _FileWeights(Weights, Protocol):
    """Weights whose file reads can be redirected, as those of a pretrained model."""

    def through(self, reader: Callable[..., torch.Tensor]) -> Weights: ...


class StoredFactors(Protocol):
    """The values of an adapter that training continues; see `MappedAdapter`."""

    def read_factors(self, weight: str) -> tuple[torch.Tensor, torch.Tensor]: ...

    def overlay_token_rows(
        self, module: str, ids: tuple[int, ...], rows_ND: torch.Tensor
    ) -> torch.Tensor: ...


@dataclass(frozen=True)
class AdaptedWeights:
    """The initial weights of a model with LoRA adapters.

    Pretrained weights are read from `base`. The adapters are read from `stored`, or else initialized from `seed`.
    """

    base: Weights | None
    adapters: Adapters
    seed: int
    stored: StoredFactors | None = None

    def read(self, name: str, rows: Sequence[int] | None = None) -> torch.Tensor | None:
        """Return the initial value of a LoRA factor, or read any other tensor from the base weights."""
        if name in self.adapters.shapes:
            return self._read_factor(name, rows)
        for weight, tokens in self.adapters.token_rows.items():
            if name == tokens.name:
                values = self.read(weight)
                if values is None:
                    return None
                values = values[list(tokens.ids)]
                if self.stored is None:
                    return values
                return self.stored.overlay_token_rows(tokens.module, tokens.ids, values)
        return None if self.base is None else self.base.read(base_name(name), rows)

    def _read_factor(self, name: str, rows: Sequence[int] | None) -> torch.Tensor:
        if self.stored is None:
            return self.adapters.initial_factor(name, self.seed, rows)
        weight = self.adapters.weight_of[name]
        a, b = self.stored.read_factors(weight)
        values = a if name == self.adapters.by_weight[weight].a else b
        return (values if rows is None else values[list(rows)]).clone(memory_format=torch.contiguous_format)


@runtime_checkable
class QuantizedSource(Protocol):
    """Weights whose routed experts stay quantized."""

    @property
    def formats(self) -> Mapping[str, WeightFormat]:
        """The format of each quantized projection, by parameter name."""

    def load(self, model: Any, device: torch.device) -> None:
        """Replace the projections of the experts that `model` holds by quantized weights."""


def find_quantized(weights: Weights | None) -> QuantizedSource | None:
    """Return the source of quantized experts within `weights`, or None if the experts are not quantized."""
    base = weights.base if isinstance(weights, AdaptedWeights) else weights
    return base if isinstance(base, QuantizedSource) else None


class InitialWeights:
    """Reads the initial values of trainable parameters on demand, for a run that skipped initializing them.

    Create it before `model` is sharded. Values are rounded to `dtype`, the precision in which the model is trained.
    """

    def __init__(self, model: nn.Module, weights: Weights | None, dtype: torch.dtype) -> None:
        self._weights, self._dtype = weights, dtype
        parameters = model.named_parameters(remove_duplicate=False)
        self._originals = {name: tensor.detach() for name, tensor in parameters if tensor.requires_grad}

    def read(self, name: str) -> torch.Tensor:
        """Return a parameter as a flat fp32 tensor. The name `<parameter>#<expert id>` selects one expert."""
        parameter, _, expert = name.partition("#")
        rows = [int(expert)] if expert else None
        values = None if self._weights is None else self._weights.read(parameter, rows)
        if values is None:
            values = self._originals[parameter][rows or ...]
        return values.to(self._dtype).float().flatten()


@torch.no_grad()
def materialize(
    model: Any,
    weights: Weights | None,
    *,
    device: torch.device,
    dtype: torch.dtype,
    on_parameter: Callable[[nn.Parameter], None] | None = None,
    skip_trainable: bool = False,
) -> None:
    """Load the weights of `model` onto `device`, creating new `nn.Parameter` objects.

    `model` may be part of a larger model. It may hold only this cluster's experts, or only one pipeline stage. If
    `fully_shard` was applied to it, all ranks of the cluster must call this function, and each keeps its shards.

    Args:
        weights: the source of the full model's weights, or None to keep the values already in `model`.
        dtype: the dtype of floating-point parameters. Frozen routed experts stay in bf16 if that is lossless.
        on_parameter: partitions each new parameter for ZeRO-3. If it is given, all ranks of the cluster must call this
            function, and they divide the reading or random initialization among themselves.
        skip_trainable: fill trainable parameters with NaN, because a checkpoint will overwrite them.
    """
    if (quantized := find_quantized(weights)) is not None:
        quantized.load(model, device)
    fragmented: Fragmented | None = getattr(model, "fragmented", None)
    replaced: dict[int, nn.Parameter] = {}
    is_collective = on_parameter is not None or is_fully_sharded(model)
    shared = share_reads(weights, device) if is_collective else weights

    def values(name: str, original: torch.Tensor, source: Weights | None = weights) -> torch.Tensor:
        rows = fragmented.expert_ids(name) if fragmented is not None else None
        loaded = source.read(name, rows) if source is not None else None
        return original.detach() if loaded is None else loaded

    def parameter(name: str, original: nn.Parameter, *, on_all_ranks: bool = False) -> nn.Parameter:
        target_dtype = dtype if original.is_floating_point() else original.dtype
        rows = fragmented.expert_ids(name) if fragmented is not None else None
        is_skipped = skip_trainable and original.requires_grad
        if isinstance(original, DTensor):
            if is_skipped:
                local = torch.full(original.to_local().shape, math.nan, device=device, dtype=target_dtype)
            else:
                local = _read_shard(weights, shared, name, rows, original, device).to(device, target_dtype)
            return nn.Parameter(sharded_like(original, local), requires_grad=original.requires_grad)
        if is_skipped:
            data = torch.full(original.shape, math.nan, device=device, dtype=target_dtype)
        elif on_all_ranks and isinstance(weights, DeferredWeights) and original.is_meta and original.numel():
            data = _draw_and_gather(weights, name, rows, original.to(target_dtype), device)
        else:
            data = values(name, original, shared if on_all_ranks else weights).to(device, target_dtype)
        if (
            rows and not original.requires_grad and on_parameter is None
        ):  # ZeRO-3 gathers a module in one dtype
            data = _narrow_losslessly(data)
        created = nn.Parameter(data, requires_grad=original.requires_grad)
        created.__dict__.update(original.__dict__)
        return created

    for path, module in model.named_modules():
        prefix = f"{path}." if path else ""
        for attribute, original in module._parameters.items():
            if original is None:
                continue
            if id(original) not in replaced:  # tied parameters are loaded once
                replaced[id(original)] = parameter(
                    prefix + attribute, original, on_all_ranks=on_parameter is not None
                )
                if on_parameter is not None:
                    on_parameter(replaced[id(original)])
                trim_heap()
            module._parameters[attribute] = replaced[id(original)]
        for attribute, buffer in module._buffers.items():
            if buffer is not None:
                module._buffers[attribute] = values(prefix + attribute, buffer).to(device, buffer.dtype)
    if fragmented is not None and fragmented.parallel is not None:
        for name, layer, original in fragmented.stacked():
            layer.module.__dict__[name.rpartition(".")[2]] = parameter(name, original)
            trim_heap()


def _read_shard(
    weights: Weights | None,
    shared: Weights | None,
    name: str,
    rows: Sequence[int] | None,
    parameter: DTensor,
    device: torch.device,
) -> torch.Tensor:
    """Return this rank's shard of an FSDP2 parameter that stacks the experts `rows`, if any.

    `shared` is the result of `share_reads(weights)`. Collective over the cluster.
    """
    current = parameter.to_local()
    if weights is None or shared is None:
        return current
    dim, indices = shard_bounds(parameter)
    if rows is not None and (dim == 0 or not rows):  # each rank reads its own experts
        own = rows[indices.start : indices.stop]
        local = weights.read(name, own) if own else torch.empty(current.shape)
        return current if local is None else local
    if isinstance(weights, DeferredWeights) and current.is_meta:
        meta = current.new_empty(parameter.shape)
        return local_shard(parameter, _draw_and_gather(weights, name, rows, meta, device))
    whole = shared.read(name, rows)
    return current if whole is None else local_shard(parameter, whole)


def share_reads(weights: Weights | None, device: torch.device) -> Weights | None:
    """Return `weights` such that each rank reads an equal part of every stored tensor, and receives the rest.

    The `read` method of the result is collective over the cluster: all ranks must read the same tensors in one order.
    """
    if isinstance(weights, AdaptedWeights):
        return replace(weights, base=share_reads(weights.base, device))
    if isinstance(weights, _FileWeights) and dist.is_initialized() and dist.get_world_size() > 1:
        return weights.through(partial(_read_and_gather, device))
    return weights


def _read_and_gather(
    device: torch.device, read: Callable[[int, int], torch.Tensor], start: int, length: int
) -> torch.Tensor:
    if length < _MIN_SHARED_BYTES:
        return read(start, length)
    return _gather_shares(lambda low, high: read(start + low, high - low), length, torch.uint8, device).cpu()


def _draw_and_gather(
    weights: DeferredWeights, name: str, rows: Sequence[int] | None, meta: torch.Tensor, device: torch.device
) -> torch.Tensor:
    """Draw an equal share of a parameter on each rank of the cluster, and all-gather the shares on `device`.

    The result has the shape and dtype of `meta`.
    """
    draw = partial(weights.read_range, name, rows)
    return _gather_shares(draw, meta.numel(), meta.dtype, device).view(meta.shape)


def _gather_shares(
    compute: Callable[[int, int], torch.Tensor], size: int, dtype: torch.dtype, device: torch.device
) -> torch.Tensor:
    """Return a vector of `size` elements, of which each rank of the cluster supplies one `compute(low, high)`."""
    rank, ranks = dist.get_rank(), dist.get_world_size()
    share = torch.zeros(math.ceil(size / ranks), device=device, dtype=dtype)
    low, high = (min(size, index * len(share)) for index in (rank, rank + 1))
    share[: high - low] = compute(low, high)
    gathered = share.new_empty(ranks, len(share))
    dist.all_gather(list(gathered), share)
    return gathered.view(-1)[:size]


def _narrow_losslessly(weight: torch.Tensor) -> torch.Tensor:
    """Return `weight` in bf16 if the conversion is exact, and unchanged otherwise.

    This saves memory when an fp32 run loads frozen weights from a bf16 checkpoint.
    """
    narrow = weight.bfloat16()
    return narrow if narrow is weight or all(map(torch.equal, narrow, weight, strict=True)) else weight
