"""Evaluates the vote that ends a DiLoCo outer step: whether the global weights agree, and the step's statistics."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import torch

from moe_fragment.fabric import Fabric
from moe_fragment.sync.divergence_guard import Divergence
from moe_fragment.sync.error_feedback import relative_residual_norm
from moe_fragment.sync.local_steps.fragment import DiLoCoFragment, InFlight
from moe_fragment.sync.report import SyncReport


@dataclass(frozen=True)
class MeanSummary:
    """One cluster's ballot in the vote that ends an outer step. All fields but the checksum are squared L2 norms."""

    mean: float = 0.0
    codec_error: float = 0.0
    codec_input: float = 0.0
    codec_output: float = 0.0
    checksum: Sequence[float] = ()
    """The checksum of the updated global weights, in two halves, because a vote carries fp64 numbers."""


def summarize_mean(fabric: Fabric, pending: InFlight, *, arrived: bool) -> MeanSummary:
    """Return this cluster's ballot on the outer step `pending`. Collective over the cluster."""
    square = torch.tensor([pending.mean_square if arrived else 0.0], dtype=torch.float64)
    checksum = int(fabric.cluster_sum(torch.tensor([pending.checksum])))
    error, codec_input, codec_output = pending.lost
    mean_square = float(fabric.cluster_sum(square))
    return MeanSummary(mean_square, error, codec_input, codec_output, divmod(checksum, 2**32))


class OuterResult:
    """The successful vote on the outer step `pending`, whose parameters the clusters `among` hold."""

    def __init__(
        self, fabric: Fabric, among: Sequence[int], pending: InFlight, ballots: Mapping[int, MeanSummary]
    ) -> None:
        self._fabric = fabric
        self._among = among
        self._pending = pending
        self._present = set(ballots)
        self._ballots = [ballots.get(cluster, MeanSummary()) for cluster in fabric.all_clusters]

    def find_mismatch(self, left_out: Sequence[int]) -> str:
        """Name two clusters whose global weights differ, or return an empty string.

        Clusters that are catching up or in `left_out` are not compared.
        """
        fabric = self._fabric
        checksums = {
            fabric.names[cluster]: self._ballots[cluster].checksum
            for cluster in self._among
            if cluster in self._present and cluster in fabric.contributing and cluster not in left_out
        }
        first = next(iter(checksums), "")
        return next((f"{first} and {name}" for name in checksums if checksums[name] != checksums[first]), "")

    def divergence(self, *, is_compressed: bool) -> Divergence:
        """Return how far apart the merged updates were, after any compression."""
        pending = self._pending
        squares = [ballot.codec_output for ballot in self._ballots] if is_compressed else pending.squares
        present = self._fabric.filter_present(self._among)
        mean_square = self._ballots[present[0]].mean if present else 0.0
        return Divergence.of(pending.weights, squares, mean_square, pending.outer_square)

    def report(self, step: int, fragment: DiLoCoFragment, divergence: Divergence) -> SyncReport:
        """Describe the outer step as merged after training step `step`."""
        pending = self._pending
        contributors = tuple(cluster for cluster, weight in sorted(pending.weights.items()) if weight)
        error = sum(ballot.codec_error for ballot in self._ballots)
        codec_input = sum(ballot.codec_input for ballot in self._ballots)
        changed = sum(pending.squares[cluster] for cluster in contributors)
        feedback = None if pending.last and fragment.final_feedback is not None else fragment.feedback
        return SyncReport(
            step,
            pending.fragment,
            "merged",
            distance=divergence.distance,
            cosine=divergence.cosine,
            codec_error=math.sqrt(error / codec_input) if codec_input else None,
            error_feedback_norm=relative_residual_norm(feedback, error, changed),
            change=math.sqrt(pending.squares[self._fabric.cluster] / (pending.outer_square or math.inf)),
            contributors=contributors,
            captured=pending.captured,
        ).without(pending.exclusions)
