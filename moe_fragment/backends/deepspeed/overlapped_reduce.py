"""Overlap the trunk's cross-cluster gradient all-reduce with the last backward pass (`sync.overlap_grad_reduce`).

ZeRO exposes gradients only after the backward pass, which is too late for overlap. Each rank therefore also accumulates
unsharded fp32 gradients in its own buckets. The buckets cover the layers after the first MoE layer.

A complete bucket is summed within the cluster and then across the fleet. The result replaces ZeRO's gradient. All ranks
of a cluster run the same backward pass, so they reach each collective at the same point.

The backward pass also sends activation gradients to remote experts, and it blocks on those transfers. To avoid delaying
them, buckets are held back until the step has sent all its activation gradients.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial

import torch
import torch.distributed as dist

from moe_fragment.backends.base import Backend
from moe_fragment.backends.deepspeed.engine import require_zero_1_or_2
from moe_fragment.experts.interface import ATTRIBUTE
from moe_fragment.sync import RailVector


class OverlappedReducer:
    """Accumulates trunk gradients in buckets, and sends each complete bucket to the other clusters during backward.

    Requires ZeRO stage 1 or 2 and no pipeline.

    Args:
        parts: the layout of each bucket: which parameters it holds, and at which offsets.
        send: called as `send(bucket_index, values, step)` to start a cross-cluster all-reduce. `values` is the
            bucket's sum over this cluster.
    """

    def __init__(
        self,
        engine: Backend,
        parts: Sequence[RailVector],
        send: Callable[[int, torch.Tensor, int], None],
    ) -> None:
        self._engine = require_zero_1_or_2(engine, "sync.overlap_grad_reduce")
        self._parts, self._send = parts, send
        self._sums = [
            torch.zeros(part.vector.size, dtype=torch.float32, device=engine.device) for part in parts
        ]
        self._step = 0
        self._unsent: deque[tuple[int, set[str]]] = deque()
        """The index of each unsent bucket, with the parameters whose final gradient is still missing."""
        self._exchanges = 0
        """Token-gradient sends still due from the first MoE layer in the last backward. Buckets wait for these."""
        parameters = dict(engine.module.named_parameters())
        for part, total in zip(parts, self._sums, strict=True):
            for name, start in part.vector.starts.items():
                view = total[start : start + part.vector.sizes[name]].view(parameters[name].shape)
                parameters[name].register_hook(partial(self._add, name, view))
        getattr(engine.fragmented.layers[0].module, ATTRIBUTE).after_last_rows = self._on_tokens_sent

    @contextmanager
    def sending(self, step: int) -> Iterator[None]:
        """Return a context manager in which to run all micro-batches of `step`.

        Inside it, gradient buckets are sent to the other clusters as they become complete. Any remaining buckets are
        sent on exit, which is needed if a parameter received no gradient.
        """
        for total in self._sums:
            total.zero_()
        self._step = step
        self._unsent = deque((index, {*part.vector.sizes}) for index, part in enumerate(self._parts))
        self._exchanges = 0 if self._engine.fragmented.routes_locally else self._engine.interleave
        yield
        while self._unsent:  # a parameter received no gradient
            self._send_next()

    @torch.no_grad()
    def _add(self, name: str, total: torch.Tensor, gradient: torch.Tensor) -> None:
        total.add_(gradient)
        if self._engine.is_in_last_backward:
            missing = next((names for _, names in self._unsent if name in names), None)
            if missing is None:
                raise RuntimeError(
                    f"{name} received two gradients in one backward pass. Disable sync.overlap_grad_reduce."
                )
            missing.remove(name)
            self._send_ready_buckets()

    def _on_tokens_sent(self) -> None:
        if self._engine.is_in_last_backward:
            self._exchanges -= 1
            self._send_ready_buckets()

    def _send_ready_buckets(self) -> None:
        while self._exchanges <= 0 and self._unsent and not self._unsent[0][1]:
            self._send_next()

    def _send_next(self) -> None:
        index, _ = self._unsent.popleft()
        part, total = self._parts[index], self._sums[index]
        if self._engine.width > 1:
            with part.fabric.clock.waiting(local=True):
                dist.all_reduce(total, group=self._engine.deepspeed.data_parallel_group)
        self._send(index, total, self._step)
