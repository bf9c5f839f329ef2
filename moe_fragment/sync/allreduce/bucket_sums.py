"""Sums the buckets of the trunk's gradient across clusters, starting during the backward pass.

A bucket's transfer starts once the tokens that were queued before it have been sent, and then shares the link with
later tokens.

Handing a bucket to the gateways involves all ranks of a cluster, but the stages of a pipeline complete their buckets at
different times. Each of their ranks therefore does this in a thread, with the fabric's background group. It cannot
deadlock: all ranks queue all buckets in the same order, and no backward pass waits for that thread.
"""

from __future__ import annotations

from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor

import torch

from moe_fragment.codecs.staging import is_accelerator
from moe_fragment.fabric import Fabric
from moe_fragment.sync.allreduce.gradient_sync import GradientSync
from moe_fragment.sync.sharded.device import background_stream


class BucketSums:
    """Runs `syncs`, one for each bucket. `has_stages` says whether the cluster runs a pipeline."""

    def __init__(
        self, fabric: Fabric, syncs: Sequence[GradientSync], device: torch.device, *, has_stages: bool
    ) -> None:
        self._fabric = fabric
        self._syncs = syncs
        self._device = device
        self._thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="buckets") if has_stages else None
        self._parts: dict[int, Sequence[torch.Tensor]] = {}
        self._starting: dict[int, Future[None]] = {}

    def start(self, index: int, part: Sequence[torch.Tensor], *, seed: int) -> None:
        """Start summing bucket `index`, of which this rank holds the buffers `part`."""
        sync = self._syncs[index]
        self._parts[index] = part
        if self._thread is None:
            sync.start(part, seed=seed, overlapped=True)
            return
        computed = None
        if is_accelerator(self._device):
            computed = torch.Event(self._device)
            computed.record()

        def start() -> None:
            if computed is not None:
                computed.synchronize()
            with background_stream(self._device):
                sync.start(part, seed=seed, overlapped=True, group=self._fabric.background)

        self._starting[index] = self._thread.submit(start)

    def finish(self) -> float:
        """Wait for all buckets, and overwrite their parts with the sums. Returns what `GradientSync.reduce` does."""
        square = 0.0
        for index, sync in enumerate(self._syncs):
            if (starting := self._starting.pop(index, None)) is not None:
                with self._fabric.clock.waiting(local=True):
                    starting.result()
            square += sync.receive(self._parts.pop(index))
        return square
