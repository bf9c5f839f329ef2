"""The final sync of asynchronous training, which averages all that the parameter server has not applied."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import torch

from moe_fragment.fabric import FAILED, OK
from moe_fragment.sync.asynchronous.push import AsyncFragment
from moe_fragment.sync.cluster_health import ClusterHealth, HealthReport, find_exclusions
from moe_fragment.sync.error_feedback import discard_corrupt_residual
from moe_fragment.sync.report import SyncReport


@dataclass(frozen=True)
class _Ballot:
    push_weight: float
    health: HealthReport


def average_remaining(
    fragment: AsyncFragment,
    masters: Sequence[torch.Tensor],
    delta: torch.Tensor,
    health: ClusterHealth,
    *,
    index: int,
    step: int,
) -> SyncReport:
    """Add the clusters' last updates and error-feedback residuals to the global weights, without compression.

    On success, `masters` hold the new global weights. `delta` is a work buffer, and `index` is the fragment's number.
    Collective over the fleet.
    """
    fabric = fragment.vector.fabric
    discard_corrupt_residual(fragment.feedback)
    with fabric.commit_scope(step) as scope:
        square = fragment.capture(masters, delta)[1]
        update = fragment.history.measure(fabric, [square, 0.0], fragment.vector.size)
        first = scope.vote(OK, _Ballot(fragment.push_weight, health.report(fragment.tokens, [update])))
        push_weights = [ballot.push_weight for ballot in first.ballots.values()]
        reports = {cluster: ballot.health for cluster, ballot in first.ballots.items()}
        exclusions = find_exclusions(reports, [first.present])
        health.record_verdict(fabric.cluster, exclusions)
        left_out = {exclusion.cluster for exclusion in exclusions}
        tokens = {cluster: report.tokens for cluster, report in reports.items() if cluster not in left_out}
        own_tokens = tokens.get(fabric.cluster)
        share = own_tokens / sum(tokens.values()) if own_tokens else 0.0
        residual_share = fragment.push_weight / sum(push_weights) if all(push_weights) else 1 / len(reports)
        weights = fragment.averaged(delta, share, residual_share)
        verdict = scope.vote()
    if verdict.outcome == FAILED:
        reason = str(fabric.failure or "another cluster's transfer failed")
        return SyncReport(step, index, "failed", reason=reason)
    fragment.base = weights
    fragment.discard_local_progress(masters)
    if fragment.final_feedback is not None:
        fragment.final_feedback.state.zero_()
    contributors = tuple(cluster for cluster, count in tokens.items() if count)
    return SyncReport(step, index, "merged", contributors=contributors, captured=step).without(exclusions)
