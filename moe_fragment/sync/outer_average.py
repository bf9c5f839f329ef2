"""The part of a DiLoCo outer step that can overlap with training: encoding, transfer, decoding and the checksum.

A background job uses only buffers in host memory, which training does not touch. It has its own process group and
device stream. All ranks run their jobs one at a time in the same order, so the jobs' collectives cannot deadlock.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Sequence
from functools import partial

import torch

from moe_fragment.fabric.collectives import all_gather, all_reduce, butterfly
from moe_fragment.fabric.intra_cluster import ClusterGroup
from moe_fragment.fabric.side_rail import RunCollective
from moe_fragment.sync.diloco_state import DiLoCoFragment, InFlight, Rounds
from moe_fragment.sync.outer_optimizer import OuterSGD
from moe_fragment.sync.sharded.codec import ChunkReader, state_reader
from moe_fragment.sync.sharded.compressed_mean import CompressedMean
from moe_fragment.sync.sharded.device import background_stream, staged
from moe_fragment.sync.sharded.exact_sum import ExactSum

log = logging.getLogger(__name__)

AVERAGE = OuterSGD(learning_rate=1.0, momentum=0.0)


class OuterAverage:
    """Replaces this rank's pseudo-gradient in `pending.mean` with the mean over clusters.

    If receiving or decoding fails, the mean is set to NaN, so that a checkpoint also records the failure.
    """

    def __init__(self, fragment: DiLoCoFragment, pending: InFlight, rounds: Rounds) -> None:
        self._fragment, self._pending, self._rounds = fragment, pending, rounds
        self._vector, self._fabric = fragment.vector, fragment.vector.fabric
        self._weight = pending.weights.get(self._fabric.cluster, 0.0)

    def start(self, seed: int, gradients: Sequence[torch.Tensor] | None) -> None:
        """Compute the mean, in the background if it is due at a later step. Collective over the fleet.

        `seed` and `gradients`, the running means of this rank's gradients, are passed to the codec.
        """
        vector, pending = self._vector, self._pending
        if pending.due <= pending.captured:
            gradient = None if gradients is None else partial(vector.read, vector.open(gradients))
            self._average(self._fabric.group, self._fabric.run_collective, seed, gradient)
            return
        snapshot = None if gradients is None else state_reader(vector.collect(gradients, pinned=False))

        def job(group: ClusterGroup, run: RunCollective) -> None:
            with background_stream(vector.device):
                self._average(group, run, seed, snapshot)

        pending.transfer = self._fabric.in_background(job, pending.captured)

    def wait(self) -> bool:
        """Wait for the mean, and return whether this rank's part of it is valid. Not collective."""
        pending = self._pending
        if pending.transfer is not None:
            pending.transfer.wait()
            pending.transfer = None
        # The norm is missing if the mean came from a checkpoint. Squares of finite fp32 values cannot overflow fp64.
        return math.isfinite(self._measure() if pending.mean_square is None else pending.mean_square)

    def _average(
        self, group: ClusterGroup, run: RunCollective, seed: int, gradient: ChunkReader | None
    ) -> None:
        reducer = self._fragment.reducer
        if isinstance(reducer, ExactSum):
            arrived = self._exact(reducer, group, run)
        else:
            arrived = self._compressed(reducer, group, run, seed, gradient)
        if arrived:
            self._measure()
        else:
            self._pending.mean.fill_(torch.nan)
            self._pending.mean_square = math.nan

    def _exact(self, reducer: ExactSum, group: ClusterGroup, run: RunCollective) -> bool:
        mean, weights = self._pending.mean, self._pending.weights
        if self._weight:
            for chunk in self._vector.chunks:
                with staged(mean[chunk.span], self._vector.device) as values:
                    values.mul_(self._weight / sum(weights.values()))
        else:
            mean.zero_()
        collective = butterfly if self._rounds.butterfly else all_reduce
        return reducer.reduce(group, mean, lambda window: run(collective, window, "trunk", tuple(weights))[0])

    def _compressed(
        self,
        reducer: CompressedMean,
        group: ClusterGroup,
        run: RunCollective,
        seed: int,
        gradient: ChunkReader | None,
    ) -> bool:
        pending, update = self._pending, state_reader(self._pending.mean)
        sent = (
            reducer.encode(group, update, seed, gradient)
            if self._weight
            else torch.empty(0, dtype=torch.uint8)
        )
        arrived, payloads = run(all_gather, sent, "trunk", tuple(pending.weights))
        del sent  # lets `decode` free the memory
        if not arrived or self._fabric.cluster not in pending.weights:
            pending.mean.zero_()
            return arrived
        try:
            for chunk, mean in reducer.decode(
                group, payloads, pending.weights, update, self._rounds.divide_by
            ):
                pending.mean[chunk.span].copy_(mean)
        except ValueError as error:
            log.warning("could not decode a pseudo-gradient from step %s: %s", pending.captured, error)
            arrived = False
        pending.lost = tuple(group.cluster_sum(torch.tensor(reducer.squares, dtype=torch.float64)).tolist())
        return arrived

    def _measure(self) -> float:
        """Record the mean's squared norm and, if a check is due, the updated weights' checksum. Return the former."""
        fragment, pending, every = self._fragment, self._pending, self._rounds.check_every
        pending.mean_square = fragment.square_norm(pending.mean)
        if every and (fragment.merges + 1) % every == 0:
            optimizer = AVERAGE if pending.partial else self._rounds.outer
            pending.checksum = fragment.checksum_after(optimizer, pending.mean)
        return pending.mean_square
