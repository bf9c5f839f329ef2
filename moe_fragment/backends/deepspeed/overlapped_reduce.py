"""Overlap the trunk's cross-cluster gradient all-reduce with the last backward pass (`sync.overlap_grad_reduce`).

ZeRO exposes gradients only after the backward pass, which is too late for overlap. Each rank therefore also accumulates
the unsharded fp32 gradients of its pipeline stage in its own buckets.

A complete bucket is summed within the stage and then across the fleet. The result replaces ZeRO's gradient. All ranks
of a stage run the same backward pass, so they reach each collective at the same point.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial

import torch
import torch.distributed as dist

from moe_fragment.backends.deepspeed.engine import require_zero_1_or_2
from moe_fragment.fabric import WaitClock
from moe_fragment.sync.buckets import GradientBucket
from moe_fragment.sync.sharded_state import ShardedState


class OverlappedReducer:
    """Accumulates trunk gradients in buckets, and sends each complete bucket to the other clusters during backward.

    Requires ZeRO stage 1 or 2.

    Args:
        send: called as `send(bucket_index, part, step)` to start a cross-cluster all-reduce. `part` is this rank's part
            of the bucket's sum over this cluster. It must hold the fleet's sum when `write_back` is called.
    """

    def __init__(
        self,
        shards: ShardedState,
        clock: WaitClock,
        buckets: Sequence[GradientBucket],
        send: Callable[[int, torch.Tensor, int], None],
    ) -> None:
        engine = require_zero_1_or_2(shards.engine, "sync.overlap_grad_reduce")
        self._engine = engine
        self._clock = clock
        self._buckets = buckets
        self._send = send
        self._sums = [
            torch.zeros(engine.width, bucket.part_size, dtype=torch.float32, device=engine.device)
            for bucket in buckets
        ]
        self._gradients = {
            name: total.view(-1)[start : start + bucket.held.sizes[name]]
            for bucket, total in zip(buckets, self._sums, strict=True)
            for name, start in bucket.held.starts.items()
        }
        """Each parameter's flattened gradient, as a view of `_sums`."""
        self._shards = [shard for shard in shards.shards if shard.name in self._gradients]
        self._step = 0
        self._unsent: deque[tuple[int, set[str]]] = deque()
        """The index of each unsent bucket, with the parameters whose final gradient is still missing."""
        self._accumulated = engine.accumulated_gradients()
        self._is_accumulating = False
        """Whether the buckets hold this step's gradients so far."""
        parameters = dict(engine.module.named_parameters())
        for name in self._gradients:
            parameters[name].register_hook(partial(self._add, name))

    @contextmanager
    def sending(self, step: int) -> Iterator[None]:
        """Return a context manager in which to run all micro-batches of `step`.

        Inside it, gradient buckets are sent to the other clusters as they become complete. Any remaining buckets are
        sent on exit, which is needed if a parameter received no gradient.
        """
        for total in self._sums:
            total.zero_()
        self._is_accumulating = not self._accumulated
        self._step = step
        self._unsent = deque((index, {*bucket.held.sizes}) for index, bucket in enumerate(self._buckets))
        self._send_ready_buckets()  # This rank's gateway also carries the buckets of later stages.
        yield
        self._start_accumulating()
        while self._unsent:  # a parameter received no gradient
            self._send_next()

    def write_back(self, flats: Sequence[torch.Tensor]) -> None:
        """Copy the buckets' sums over the fleet to this rank's gradient shards. Collective over the stage."""
        for bucket, total in zip(self._buckets, self._sums, strict=True):
            if self._engine.width > 1 and bucket.part_size:
                part = total[bucket.part_index].clone()
                with self._clock.waiting(local=True):
                    dist.all_gather([*total], part, group=self._engine.deepspeed.data_parallel_group)
        if self._shards:
            torch._foreach_copy_(
                [flats[shard.flat].narrow(0, shard.position, shard.size) for shard in self._shards],
                [self._gradients[shard.name].narrow(0, shard.offset, shard.size) for shard in self._shards],
            )

    @torch.no_grad()
    def _add(self, name: str, gradient: torch.Tensor) -> None:
        if self._engine.is_in_last_backward:
            self._start_accumulating()
        if self._is_accumulating:
            self._gradients[name].view(gradient.shape).add_(gradient)
        if self._engine.is_in_last_backward:
            missing = next((names for _, names in self._unsent if name in names), None)
            if missing is None:
                raise RuntimeError(
                    f"{name} received two gradients in one backward pass. Disable sync.overlap_grad_reduce."
                )
            missing.remove(name)
            self._send_ready_buckets()

    def _start_accumulating(self) -> None:
        """Take over the earlier micro-batches' gradients from the optimizer, which saves a pass for each of them."""
        if not self._is_accumulating and self._gradients:
            sources = [self._accumulated[name] for name in self._gradients]
            torch._foreach_copy_([*self._gradients.values()], sources)
        self._is_accumulating = True

    def _send_ready_buckets(self) -> None:
        while self._unsent and not self._unsent[0][1]:
            self._send_next()

    def _send_next(self) -> None:
        index, _ = self._unsent.popleft()
        bucket = self._buckets[index]
        total = self._sums[index]
        if self._engine.width > 1 and bucket.part_size:
            with self._clock.waiting(local=True):
                dist.all_reduce(total, group=self._engine.deepspeed.data_parallel_group)
        self._send(index, total[bucket.part_index], self._step)
