"""Overlap the trunk's cross-cluster gradient all-reduce with the last backward pass (`sync.overlap_grad_reduce`).

ZeRO's shards are complete only after the backward pass, which is too late for overlap. The buckets are therefore read
from the unsharded accumulators of this rank's pipeline stage. If the engine has none, as under ZeRO-2, each rank also
accumulates these gradients in buffers of its own.

A complete bucket is summed within the stage and then across the fleet. The result replaces ZeRO's gradient. All ranks
of a stage run the same backward pass, so they reach each collective at the same point.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial

import torch
from deepspeed import comm

from moe_fragment.backends.deepspeed.engine import require_zero_1_or_2
from moe_fragment.backends.deepspeed.gradient_buffers import UnshardedGradients
from moe_fragment.fabric import WaitClock
from moe_fragment.sync.buckets import GradientBucket
from moe_fragment.sync.sharded_state import ShardedState


class OverlappedReducer:
    """Accumulates trunk gradients in buckets, and sends each complete bucket to the other clusters during backward.

    Requires ZeRO stage 1 or 2.

    Args:
        send: called as `send(bucket_index, part, step)` to start a cross-cluster all-reduce. `part` is this rank's part
            of the bucket's sum over this cluster, in the buffers that `GradientBucket.rails` describes. It must hold
            the fleet's sum when `write_back` is called.
    """

    def __init__(
        self,
        shards: ShardedState,
        clock: WaitClock,
        buckets: Sequence[GradientBucket],
        send: Callable[[int, Sequence[torch.Tensor], int], None],
    ) -> None:
        engine = require_zero_1_or_2(shards.engine, "sync.overlap_grad_reduce")
        self._engine = engine
        self._clock = clock
        self._buckets = buckets
        self._send = send
        self._shards = [
            [shard for shard in shards.shards if shard.name in bucket.held.sizes] for bucket in buckets
        ]
        self._step = 0
        self._unsent: deque[tuple[int, set[str]]] = deque()
        """The index of each unsent bucket, with the parameters whose final gradient is still missing."""
        self._parts: dict[int, torch.Tensor] = {}
        """This rank's part of each bucket that was sent, unless it is sent from the accumulators themselves."""
        self._own_buffers: list[torch.Tensor] = []
        """The accumulated gradients of each bucket, if the engine has no accumulators."""
        self._gradients: dict[str, torch.Tensor] = {}
        """Each parameter's flattened accumulator."""
        parameters = dict(engine.module.named_parameters())
        if isinstance(engine.gradients, UnshardedGradients):
            for name in (name for bucket in buckets for name in bucket.held.sizes):
                self._gradients[name] = engine.gradients.accumulators[parameters[name]]
        else:
            self._accumulate_separately(parameters)
        for name in self._gradients:
            parameters[name].register_post_accumulate_grad_hook(partial(self._mark_complete, name))

    def _accumulate_separately(self, parameters: Mapping[str, torch.Tensor]) -> None:
        for bucket in self._buckets:
            buffer = self._allocate(bucket)
            self._own_buffers.append(buffer)
            for name, start in bucket.held.starts.items():
                self._gradients[name] = total = buffer.narrow(0, start, bucket.held.sizes[name])
                parameters[name].register_hook(partial(_add, total))

    def _allocate(self, bucket: GradientBucket) -> torch.Tensor:
        """Return an uninitialized buffer for all parts of a bucket."""
        size = self._engine.width * bucket.part_size
        return torch.empty(size, dtype=torch.float32, device=self._engine.device)

    @contextmanager
    def sending(self, step: int) -> Iterator[None]:
        """Return a context manager in which to run all micro-batches of `step`.

        Inside it, gradient buckets are sent to the other clusters as they become complete. Any remaining buckets are
        sent on exit, which is needed if a parameter received no gradient.
        """
        for buffer in self._own_buffers:
            buffer.zero_()
        self._parts.clear()
        self._step = step
        self._unsent = deque((index, {*bucket.held.sizes}) for index, bucket in enumerate(self._buckets))
        self._send_ready_buckets()  # This rank's gateway also carries the buckets of later stages.
        yield
        while self._unsent:  # a parameter received no gradient
            self._send_next()

    def write_back(self, flats: Sequence[torch.Tensor]) -> None:
        """Copy the buckets' sums over the fleet to this rank's gradient shards. Collective over the stage."""
        while self._parts:
            index, total = self._parts.popitem()
            bucket = self._buckets[index]
            if self._engine.width > 1:
                part = total
                total = self._own_buffers[index] if self._own_buffers else self._allocate(bucket)
                with self._clock.waiting(local=True):
                    comm.allgather_fn(total, part, group=self._engine.deepspeed.data_parallel_group)
            if shards := self._shards[index]:
                torch._foreach_copy_(
                    [flats[shard.flat].narrow(0, shard.position, shard.size) for shard in shards],
                    [
                        total.narrow(0, bucket.held.starts[shard.name] + shard.offset, shard.size)
                        for shard in shards
                    ],
                )

    def _mark_complete(self, name: str, _: torch.Tensor) -> None:
        if not self._engine.is_in_last_backward:
            return
        missing = next((names for _, names in self._unsent if name in names), None)
        if missing is None:
            raise RuntimeError(
                f"{name} received two gradients in one backward pass. Disable sync.overlap_grad_reduce."
            )
        missing.remove(name)
        self._send_ready_buckets()

    def _send_ready_buckets(self) -> None:
        while self._unsent and not self._unsent[0][1]:
            self._send_next()

    def _send_next(self) -> None:
        index, _ = self._unsent.popleft()
        bucket = self._buckets[index]
        buffers = [self._gradients[name] for name in bucket.held.sizes]
        if self._engine.width > 1 and bucket.part_size:
            self._parts[index] = self._reduce_scatter(index, buffers)
            buffers = [self._parts[index]]
        elif self._own_buffers and bucket.part_size:
            self._parts[index] = self._own_buffers[index]
        self._send(index, buffers, self._step)

    def _reduce_scatter(self, index: int, gradients: list[torch.Tensor]) -> torch.Tensor:
        """Return this rank's part of a bucket's sum over the stage."""
        bucket = self._buckets[index]
        if self._own_buffers:
            total = self._own_buffers[index]
            part = total.narrow(0, bucket.part_index * bucket.part_size, bucket.part_size)
        else:
            total = self._allocate(bucket)
            torch.cat(gradients, out=total[: bucket.held.size])
            total[bucket.held.size :].zero_()
            part = total.new_empty(bucket.part_size)
        with self._clock.waiting(local=True):
            comm.reduce_scatter_fn(part, total, group=self._engine.deepspeed.data_parallel_group)
        return part


@torch.no_grad()
def _add(total: torch.Tensor, gradient: torch.Tensor) -> None:
    total.view(gradient.shape).add_(gradient)
