"""What a sync did."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Literal

from moe_fragment.sync.divergence_guard import Judgement


@dataclass(frozen=True)
class SyncReport:
    """One sync of one fragment; the same on every rank of the fleet, but for `change` and `behind`.

    Attributes:
        step: fleet step after which it ended.
        fragment: which one.
        outcome: `merged`; `failed` and tried again; `refused` by the guard; `empty`, as nobody had anything to merge.
        distance: between trunk copies before the merge, see `Divergence`.
        cosine: mean cosine between clusters' pseudo-gradients.
        codec_error: relative L2 error of what was sent against what was to be sent, over all clusters; None without a
            codec.
        error_feedback_norm: see `norm_owed`; None without error feedback, and where nothing was merged.
        experts: whether it is of replicated experts, not of the trunk.
        poisoned: clusters whose contribution was not finite and was refused.
        reason: a sentence for people; empty if there is nothing to say.
        change: L2 norm of what this cluster brought, relative to the global copy; None where clusters do not meet.
        behind: where they do not, merges of the others that this cluster's push had missed; else None.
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

    def judged(self, judgement: Judgement) -> SyncReport:
        """The report with what the guard said."""
        if not judgement.refuses:
            return replace(self, reason=judgement.reason)
        return replace(self, outcome="refused", reason=judgement.reason, error_feedback_norm=None)
