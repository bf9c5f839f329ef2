"""Adapts the saved `state_dict` of DiLoCo to a restart, another cluster list or another expert placement."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from moe_fragment.sync.outer_optimizer import OuterState


def without_local_progress(state: Mapping[str, Any]) -> dict[str, Any]:
    """Adapt a peer's saved `state` to a cluster that restarts from the global weights, and so has no local updates."""
    rounds = [
        {**group, "own": [{**fragment, "tokens": 0.0} for fragment in group["own"]]}
        for group in state["rounds"]
    ]
    return {**state, "rounds": rounds}


def with_clusters(state: Mapping[str, Any], before: Sequence[str], after: Sequence[str]) -> dict[str, Any]:
    """Adapt a sync strategy's saved `state` to a changed list of clusters.

    `before` and `after` are the old and new cluster names, in index order. Only the records of unfinished outer steps
    contain cluster indices to renumber. Their averaged pseudo-gradients are already saved and do not change.
    """
    indices = {before.index(name): index for index, name in enumerate(after) if name in before}

    def renumber(pending: Mapping[str, Any]) -> dict[str, Any] | None:
        weights = {
            str(indices[int(old)]): weight
            for old, weight in pending["weights"].items()
            if int(old) in indices
        }
        if not any(weights.values()):
            return None
        return {
            **pending,
            "weights": weights,
            "squares": [pending["squares"][before.index(name)] if name in before else 0.0 for name in after],
            "poisoned": [indices[old] for old in pending["poisoned"] if old in indices],
        }

    rounds = [
        {**group, "in_flight": group["in_flight"] and renumber(group["in_flight"])}
        for group in state["rounds"]
    ]
    return {**state, "rounds": rounds}


def with_new_expert_groups(state: Mapping[str, Any], groups: int) -> dict[str, Any]:
    """Adapt a sync strategy's saved `state` to a new expert placement.

    Experts that are replicated on the same clusters are synced as a group. The returned state has `groups` new groups
    in place of the old ones. Each new group follows the trunk's outer-step schedule and starts without optimizer state.
    """
    if not state["rounds"]:
        return {**state}
    trunk = state["rounds"][0]
    own = [{**fragment, **OuterState().metadata(), "accepted": []} for fragment in trunk["own"]]
    group = {**trunk, "own": own, "in_flight": None}
    return {**state, "rounds": [trunk, *[group] * groups]}
