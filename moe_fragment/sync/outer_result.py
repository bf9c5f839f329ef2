"""Evaluates the vote that ends a DiLoCo outer step: whether the global weights agree, and the step's statistics."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from moe_fragment.fabric import Fabric, VoteResult
from moe_fragment.sync.diloco_state import DiLoCoFragment, InFlight
from moe_fragment.sync.divergence_guard import Divergence
from moe_fragment.sync.error_feedback import relative_residual_norm
from moe_fragment.sync.report import SyncReport


@dataclass(frozen=True)
class _Row:
    """One cluster's values in the vote. All but the checksum's halves are squared L2 norms."""

    mean: float
    codec_error: float
    codec_input: float
    codec_output: float
    checksum_high: float
    checksum_low: float


class OuterResult:
    """The successful vote on the outer step `pending`, whose parameters the clusters `among` hold."""

    def __init__(self, fabric: Fabric, among: Sequence[int], pending: InFlight, verdict: VoteResult) -> None:
        self._fabric = fabric
        self._among = among
        self._pending = pending
        self._present = verdict.present
        self._rows = [_Row(*values) for values in verdict.values_CV]

    def find_mismatch(self) -> str:
        """Name two clusters whose global weights differ, or return an empty string.

        Clusters that are catching up or were left out are not compared.
        """
        fabric = self._fabric
        checksums = {
            fabric.names[cluster]: (self._rows[cluster].checksum_high, self._rows[cluster].checksum_low)
            for cluster in self._among
            if cluster in self._present
            and cluster in fabric.contributing
            and cluster not in self._pending.poisoned
        }
        first = next(iter(checksums), "")
        return next((f"{first} and {name}" for name in checksums if checksums[name] != checksums[first]), "")

    def divergence(self, *, is_compressed: bool) -> Divergence:
        """Return how far apart the merged updates were, after any compression."""
        pending = self._pending
        squares = [row.codec_output for row in self._rows] if is_compressed else pending.squares
        present = self._fabric.filter_present(self._among)
        mean_square = self._rows[present[0]].mean if present else 0.0
        return Divergence.of(pending.weights, squares, mean_square, pending.outer_square)

    def report(self, step: int, fragment: DiLoCoFragment, divergence: Divergence) -> SyncReport:
        """Describe the outer step as merged after training step `step`."""
        pending = self._pending
        contributors = tuple(cluster for cluster, weight in sorted(pending.weights.items()) if weight)
        error = sum(row.codec_error for row in self._rows)
        codec_input = sum(row.codec_input for row in self._rows)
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
