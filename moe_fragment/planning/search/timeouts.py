"""Chooses `fabric` timeouts that the waits predicted for a plan do not exceed."""

from __future__ import annotations

import math

from moe_fragment.planning.cost_model.availability import outer_step_interval
from moe_fragment.planning.cost_model.checkpoints import peer_restore_s, resume_s, save_s, steps_between_votes
from moe_fragment.planning.cost_model.frozen_replicas import full_transfer_s
from moe_fragment.planning.search.result import PlanRow
from moe_fragment.settings.fabric import FabricConfig
from moe_fragment.units import exact_duration

MARGIN = 2.0
"""Ratio of a timeout to the longest predicted wait that it covers. Chosen by judgement."""


def raised_timeouts(row: PlanRow, fabric: FabricConfig) -> dict[str, str]:
    """Return new values for the timeouts in `fabric` that are too short for the plan `row`, keyed by recipe field.

    The heartbeat timeout never changes, so a dead cluster is detected as quickly as before.
    """
    plan, step_s, waits = (row.job, row.fleet, row.candidate), row.prediction.step_s, row.prediction.terms
    # The prediction averages a sync's wait over all steps, but one step bears all of it.
    sync_s = (waits["sync"] + waits["meeting"]) * (outer_step_interval(row.candidate) - 1)
    exchange_s = max(fabric.exchange_timeout_s, MARGIN * (step_s + sync_s))
    # A cluster that is MARGIN times slower than predicted falls this far behind between two votes.
    lag_s = (MARGIN - 1) * step_s * steps_between_votes(row.candidate)
    quorum_s = _above(exchange_s, max(fabric.quorum_timeout_s, lag_s))
    join_s = _above(quorum_s, max(fabric.join_timeout_s, MARGIN * max(save_s(*plan), full_transfer_s(*plan))))
    loading_s = max(max(resume_s(*plan, i), peer_restore_s(*plan, i)) for i in range(len(row.clusters)))
    needed = {"exchange": exchange_s, "quorum": quorum_s, "join": join_s, "load": MARGIN * loading_s}
    return {
        f"{name}_timeout": exact_duration(math.ceil(seconds))
        for name, seconds in needed.items()
        if seconds > getattr(fabric, f"{name}_timeout_s")
    }


def _above(shorter_s: float, timeout_s: float) -> float:
    """Lengthen `timeout_s` unless it exceeds `shorter_s` in whole seconds, because recipes require that order."""
    return timeout_s if timeout_s > math.ceil(shorter_s) else 2 * math.ceil(shorter_s)
