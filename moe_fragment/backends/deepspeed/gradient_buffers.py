"""Accumulates and reduces the gradients of ZeRO-1 and ZeRO-2 in persistent fp32 buffers.

DeepSpeed converts, buckets, divides and all-reduces gradients in separate passes, with a long Python hook for each
parameter, and computes a norm that the fleet does not use. This module replaces those parts of its optimizers.
DeepSpeed still shards the master weights, gathers the updated weights and runs the pipeline schedule.

Gradients are summed over the data-parallel ranks, not averaged. Each range is reduced only to the rank that owns it,
which takes half the traffic of an all-reduce.
"""

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

from moe_fragment.backends.deepspeed.flat_layout import (
    Piece,
    is_bf16_optimizer,
    master_shards,
    parameter_pieces,
    parameter_starts,
)
from moe_fragment.settings.train import gradient_chunk


def replace_gradient_handling(engine: Any) -> GradientBuffers | None:
    """Make a DeepSpeed engine use `GradientBuffers`, and return them.

    ZeRO-3, offloading and accumulation in 16 bits are left to DeepSpeed, and the result is then None.
    """
    stage = engine.zero_optimization_stage()
    _, accumulation_dtype = engine.get_data_types()
    if stage not in (1, 2) or engine.zero_cpu_offload() or accumulation_dtype != torch.float32:
        return None
    zero = engine.optimizer
    for hook in zero._grad_acc_hooks:
        hook.remove()
    zero._grad_acc_hooks.clear()
    # With one rank, sharding the gradients would save nothing.
    is_sharded = stage == 2 and zero.real_dp_process_group[0].size() > 1
    buffers = ShardedGradients(engine) if is_sharded else UnshardedGradients(engine)
    zero.step = buffers.step
    zero.zero_grad = buffers.zero_grad
    zero.clear_lp_grads = zero.update_hp_grads = lambda *_, **__: None
    engine.allreduce_gradients = engine._bf16_reduce_grads = lambda **_: buffers.finish_backward(
        last=engine.is_gradient_accumulation_boundary()
    )
    return buffers


class GradientBuffers(ABC):
    """The gradients of the parameters that a DeepSpeed engine manages."""

    shards: list[torch.Tensor]
    """This rank's shard of each parameter group. After a step's last backward pass, it holds the sum over all ranks."""

    def __init__(self, engine: Any) -> None:
        self._zero = engine.optimizer
        self._group = self._zero.real_dp_process_group[0]
        self._pieces = parameter_pieces(self._zero)
        self.accumulators: dict[Any, torch.Tensor] = {}
        """The unsharded 1-D gradient of each parameter that has one."""

    @abstractmethod
    def finish_backward(self, *, last: bool) -> None:
        """Complete the backward pass of a micro-batch. Collective over the data-parallel ranks."""

    @abstractmethod
    def zero_grad(self, set_to_none: bool = True) -> None:
        """Drop all gradients. The argument belongs to DeepSpeed's signature."""

    @torch.no_grad()
    def step(self) -> None:
        """Update the master weights with `shards`, and gather them into the model."""
        masters = master_shards(self._zero)
        for master, gradient in zip(masters, self.shards, strict=True):
            master.grad = gradient
        self._zero.optimizer.step()
        for master in masters:
            master.grad = None
        self._zero._lazy_init_hp_params_optimizer_state()
        self._zero.update_lp_params()

    def _start_reduction(self, values: torch.Tensor, owner: int) -> Any:
        """Start summing `values` in place on the rank `owner`. On other ranks, they become undefined."""
        return dist.reduce(values, group=self._group, group_dst=owner, async_op=True)


class UnshardedGradients(GradientBuffers):
    """ZeRO-1: every rank accumulates all gradients, and they are reduced once per step."""

    def __init__(self, engine: Any) -> None:
        super().__init__(engine)
        zero = self._zero
        if is_bf16_optimizer(zero):
            self._buffers = zero.fp32_groups_gradients_flat
        else:
            self._buffers = [torch.zeros_like(flat, dtype=torch.float32) for flat in zero.bit16_groups_flat]
        self._by_owner = [buffer.view(self._group.size(), -1) for buffer in self._buffers]
        self.shards = [shards[self._group.rank()] for shards in self._by_owner]
        for parameter, flat, start in parameter_starts(zero):
            self.accumulators[parameter] = self._buffers[flat][start : start + parameter.numel()]
            if is_bf16_optimizer(
                zero
            ):  # A pipeline reads this attribute to sum the gradients of a tied embedding.
                parameter._hp_grad = self.accumulators[parameter]
        self._dtype = engine._config.communication_data_type or torch.float32
        self._reduced = self._ranges(self._pieces)
        self._postponed: list[tuple[int, torch.Tensor]] = []

    def postpone(self, parameters: Collection[Any]) -> None:
        """Leave the gradients of `parameters` to `reduce_postponed` in every step."""
        postponed = set(parameters)
        self._reduced = self._ranges(parameter for parameter in self._pieces if parameter not in postponed)
        self._postponed = self._ranges(parameters)

    def reduce_postponed(self) -> None:
        """Reduce the gradients that `postpone` has selected. Collective over the data-parallel ranks."""
        self._reduce(self._postponed)

    def finish_backward(self, *, last: bool) -> None:
        if last:
            self._reduce(self._reduced)

    def zero_grad(self, set_to_none: bool = True) -> None:
        for buffer in self._buffers:
            buffer.zero_()

    def _ranges(self, parameters: Iterable[Any]) -> list[tuple[int, torch.Tensor]]:
        """Return the ranges of the buffers that `parameters` occupy, each with its owner."""
        if self._group.size() == 1:
            return []
        merged: list[Piece] = []
        for piece in sorted(piece for parameter in parameters for piece in self._pieces[parameter]):
            last = merged[-1] if merged else None
            if last and (last.flat, last.owner, last.position + last.size) == piece[:3]:
                merged[-1] = last._replace(size=last.size + piece.size)
            else:
                merged.append(piece)
        return [
            (piece.owner, self._by_owner[piece.flat][piece.owner].narrow(0, piece.position, piece.size))
            for piece in merged
        ]

    def _reduce(self, ranges: Iterable[tuple[int, torch.Tensor]]) -> None:
        for owner, values in ranges:
            for chunk in values.split(gradient_chunk(on_cpu=values.is_cpu)):
                sent = chunk.to(self._dtype)
                self._start_reduction(sent, owner).wait()
                if sent is not chunk and owner == self._group.rank():
                    chunk.copy_(sent)


class ShardedGradients(GradientBuffers):
    """ZeRO-2: gradients are reduced in buckets during each backward pass, and a rank accumulates only its shard.

    All ranks must fill the same buckets. The order of a layer's gradients depends on whether a rank runs a compiled
    block, so a bucket ends only between layers, or beside a stack of experts.
    """

    def __init__(self, engine: Any) -> None:
        super().__init__(engine)
        self.shards = [torch.zeros_like(master) for master in master_shards(self._zero)]
        self._dtype = engine.communication_data_type
        self._bucket: dict[int, list[tuple[Piece, torch.Tensor]]] = defaultdict(list)
        """The gradients that wait for their reduction, by owner."""
        self._bucket_size = 0
        self._in_flight: list[tuple[Any, torch.Tensor, list[Piece]]] = []
        """Each reduction that has started: its handle, its values, and the pieces in them if this rank owns them."""
        self._unit = ""
        """The result of `_unit_of` for the latest gradient."""
        self._unit_sizes: Counter[str] = Counter()
        names = {parameter: name for name, parameter in engine.module.named_parameters()}
        for parameter, pieces in self._pieces.items():
            unit = _unit_of(names[parameter])
            self._unit_sizes[unit] += parameter.numel()
            hook = parameter.register_post_accumulate_grad_hook(partial(self._collect, unit, pieces))
            self._zero._grad_acc_hooks.append(hook)  # DeepSpeed removes these when it is destroyed.

    def finish_backward(self, *, last: bool) -> None:
        self._reduce_bucket()
        self._accumulate_reduced()

    def zero_grad(self, set_to_none: bool = True) -> None:
        self._bucket.clear()
        self._bucket_size = 0
        self._accumulate_reduced()
        for shard in self.shards:
            shard.zero_()

    def _collect(self, unit: str, pieces: list[Piece], parameter: torch.Tensor) -> None:
        if parameter.grad is None:
            return
        gradient = parameter.grad.reshape(-1)
        parameter.grad = None
        size = gradient.numel()
        if unit != self._unit and self._bucket_size + self._unit_sizes[unit] > self._zero.reduce_bucket_size:
            self._reduce_bucket()
        self._unit = unit
        self._bucket_size += size
        for piece in pieces:
            values = gradient if piece.size == size else gradient.narrow(0, piece.offset, piece.size)
            self._bucket[piece.owner].append((piece, values))

    def _reduce_bucket(self) -> None:
        self._accumulate_reduced()
        for owner in sorted(self._bucket):
            pieces, parts = zip(*sorted(self._bucket.pop(owner), key=lambda entry: entry[0]), strict=True)
            values = (parts[0] if len(parts) == 1 else torch.cat(parts)).to(self._dtype)
            owned = list(pieces) if owner == self._group.rank() else []
            self._in_flight.append((self._start_reduction(values, owner), values, owned))
        self._bucket_size = 0
        if not self._zero.overlap_comm:
            self._accumulate_reduced()

    def _accumulate_reduced(self) -> None:
        while self._in_flight:
            reduction, values, pieces = self._in_flight.pop(0)
            reduction.wait()
            if pieces:
                totals = [self.shards[piece.flat].narrow(0, piece.position, piece.size) for piece in pieces]
                torch._foreach_add_(totals, values.split([piece.size for piece in pieces]))


def _unit_of(name: str) -> str:
    """Return the name of the decoder layer that a trunk parameter belongs to, and otherwise its own name."""
    layer = re.match(r".*?\.\d+\.", name)
    return name if layer is None or ".experts." in name else layer[0]
