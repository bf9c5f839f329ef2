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

from moe_fragment.codecs import ErrorFeedback
from moe_fragment.fabric.collectives import all_reduce, butterfly
from moe_fragment.fabric.intra_cluster import ClusterGroup
from moe_fragment.fabric.side_rail import RunCollective
from moe_fragment.sync.local_steps.fragment import DiLoCoFragment, InFlight, Rounds
from moe_fragment.sync.magnitude import MAX_MAGNITUDE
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
        self._fragment = fragment
        self._pending = pending
        self._rounds = rounds
        self._vector = fragment.vector
        self._fabric = fragment.vector.fabric
        self._weight = pending.weights.get(self._fabric.cluster, 0.0)

    def start(self, seed: int, gradients: Sequence[torch.Tensor] | None) -> None:
        """Compute the mean, in the background if it is due at a later step. Collective over the fleet.

        `seed` and `gradients`, the running means of this rank's gradients, are passed to the codec.
        """
        vector = self._vector
        pending = self._pending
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
        square = self._measure() if pending.mean_square is None else pending.mean_square
        return square <= MAX_MAGNITUDE**2  # False for NaN

    def _average(
        self, group: ClusterGroup, run: RunCollective, seed: int, gradient: ChunkReader | None
    ) -> None:
        reducer = self._fragment.reducer
        if isinstance(reducer, ExactSum):
            self._scale()
            arrived = self._sum(reducer, group, run)
        elif self._pending.last and reducer.final_feedback is not None:
            arrived = self._flush(reducer.final_feedback, group, run)
        else:
            arrived = self._compressed(reducer, group, run, seed, gradient)
        if arrived:
            self._measure()
        else:
            self._pending.mean.fill_(torch.nan)
            self._pending.mean_square = math.nan

    def _scale(self) -> None:
        """Turn the pseudo-gradient into this cluster's term of the mean."""
        mean = self._pending.mean
        if not self._weight:  # the values may not be finite
            mean.zero_()
            return
        for chunk in self._vector.chunks:
            with staged(mean[chunk.span], self._vector.device) as values:
                values.mul_(self._pending.share_of(self._fabric.cluster))

    def _sum(self, reducer: ExactSum, group: ClusterGroup, run: RunCollective) -> bool:
        among = tuple(self._pending.weights)
        collective = butterfly if self._rounds.butterfly else all_reduce
        return reducer.reduce(
            group, self._pending.mean, lambda window: run(collective, window, "trunk", among)[0]
        )

    def _flush(self, feedback: ErrorFeedback, group: ClusterGroup, run: RunCollective) -> bool:
        """Average the run's last pseudo-gradients and the residuals without compression, so that nothing is left.

        A residual keeps the weight of the update that it was part of, even if its cluster has not trained since.
        """
        fragment = self._fragment
        pending = self._pending
        residual_share = fragment.share or 1 / max(1, len(pending.weights))
        self._scale()
        for chunk in self._vector.chunks:
            with staged(pending.mean[chunk.span], self._vector.device) as values:
                values.add_(feedback.state[chunk.span].to(values.device), alpha=residual_share)
        feedback.begin().zero_()
        own_square = torch.tensor([fragment.square_norm(pending.mean)], dtype=torch.float64)
        sent_square = float(group.cluster_sum(own_square))
        if share := pending.share_of(self._fabric.cluster):
            pending.lost = (0.0, 0.0, sent_square / share**2)
        return self._sum(ExactSum(self._vector, everywhere=fragment.everywhere), group, run)

    def _compressed(
        self,
        reducer: CompressedMean,
        group: ClusterGroup,
        run: RunCollective,
        seed: int,
        gradient: ChunkReader | None,
    ) -> bool:
        pending = self._pending
        update = state_reader(pending.mean)
        sent = (
            reducer.encode(group, update, seed, gradient)
            if self._weight
            else torch.empty(0, dtype=torch.uint8)
        )
        arrived, payloads = run(reducer.collective(pending.weights, seed), sent)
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
        fragment = self._fragment
        pending = self._pending
        every = self._rounds.check_every
        pending.mean_square = fragment.square_norm(pending.mean)
        if every and (fragment.merges + 1) % every == 0:
            optimizer = AVERAGE if pending.partial else self._rounds.outer
            pending.checksum = fragment.checksum_after(optimizer, pending.mean)
        return pending.mean_square
