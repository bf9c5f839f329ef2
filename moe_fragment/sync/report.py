"""The outcome and statistics of an outer step."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Literal

from moe_fragment.sync.divergence_guard import GuardDecision
from moe_fragment.sync.update_check import Exclusion


@dataclass(frozen=True)
class SyncReport:
    """The result of syncing one fragment (a group of parameters) across clusters.

    All attributes except `change` are equal on all ranks of the fleet. Under asynchronous sync, a report describes
    only this cluster's own update, except in the final sync.

    Attributes:
        step: the training step after which the sync finished.
        outcome: `merged`, `failed` (will be retried), `refused` (the replicas diverged) or `empty` (no updates).
        distance: the RMS distance of the replicas from their mean, relative to the norm of the global weights.
        cosine: the mean cosine similarity between the clusters' pseudo-gradients.
        codec_error: the relative L2 compression error over all clusters; None without compression.
        error_feedback_norm: the norm of the error-feedback residual divided by the norm of the update. None without
            error feedback, after the residual was sent in full, or if `outcome` is not `merged`.
        experts: whether the fragment holds replicated experts instead of trunk parameters.
        poisoned: the clusters whose local progress was left out and discarded, also if `outcome` is `empty`.
        reason: a human-readable warning or cause of failure, if any.
        change: the L2 norm of this cluster's update relative to the global weights; None under asynchronous sync.
        behind: how many outer steps out of date this cluster's update was when the parameter server applied it. None
            unless sync is asynchronous.
        contributors: the clusters whose update is in the merged result. Empty unless `outcome` is `merged`.
        captured: the training step after which the updates were taken. It precedes `step` if the sync overlapped with
            training. None if `outcome` is `failed`.
        exclusions: what was wrong with each cluster in `poisoned`.
    """

    step: int
    fragment: int
    outcome: Literal["merged", "failed", "refused", "empty"]
    distance: float = 0.0
    cosine: float = 0.0
    codec_error: float | None = None
    error_feedback_norm: float | None = None
    experts: bool = False
    poisoned: list[int] = field(default_factory=list)
    reason: str = ""
    change: float | None = None
    behind: int | None = None
    contributors: tuple[int, ...] = ()
    captured: int | None = None
    exclusions: tuple[Exclusion, ...] = ()

    def without(self, exclusions: Sequence[Exclusion]) -> SyncReport:
        """Return a copy of this report that lists the clusters that were left out."""
        return replace(self, poisoned=[each.cluster for each in exclusions], exclusions=tuple(exclusions))

    def judged(self, judgement: GuardDecision) -> SyncReport:
        """Return a copy of this report with the result of the check for diverging replicas.

        The copy takes its `reason` from `judgement`. If the check rejected the outer step, `outcome` becomes `refused`.
        """
        if not judgement.refuses:
            return replace(self, reason=judgement.reason)
        return replace(
            self, outcome="refused", reason=judgement.reason, error_feedback_norm=None, contributors=()
        )
