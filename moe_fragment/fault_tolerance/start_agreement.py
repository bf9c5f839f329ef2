"""Lets the clusters agree on whether to start training.

Each cluster loads its training state and then votes. If any cluster cannot start, all clusters undo the changes that
startup made to their checkpoints.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from moe_fragment.fabric import Fabric, FleetConfigError, FleetError
from moe_fragment.schema import ConfigError


def try_on_cluster(fabric: Fabric, function: Callable[..., None], *arguments: Any) -> Exception | None:
    """Call `function` on every rank of this cluster, and return None on success.

    If any rank raises a ConfigError or FleetError, the exception is returned instead of raised.
    """
    try:
        fabric.run_on_all_ranks(function, *arguments)
    except (ConfigError, FleetError) as error:
        return error
    return None


def vote(fabric: Fabric, key: str, error: Exception | None, state: Mapping[str, Any]) -> Exception | None:
    """Vote on whether to start training. Collective over the fleet.

    The vote succeeds if no cluster passes an `error` and all clusters pass the same `state`. Returns None on success.
    Otherwise, every cluster returns an exception that gives the reason. `key` names the all-gather that collects the
    votes.

    Raises:
        FleetError: the vote did not complete. Other clusters may have accepted, so nothing may be rolled back.
    """
    votes = fabric.gather(key, [str(error) if error else None, state])
    if error is not None:
        return error
    names = [fabric.names[cluster] for cluster in fabric.present]
    for name, (reason, theirs) in zip(names, votes, strict=True):
        if reason is not None:
            return FleetError(f"cluster {name} cannot start: {reason}")
        if differences := [what for what, value in theirs.items() if value != votes[0][1][what]]:
            return FleetConfigError(
                f"clusters {names[0]} and {name} start with different weights (mismatch in the "
                f"{differences[0]}); compare model.pretrained, or the run directories they resume from"
            )
    return None


def gather_or_raise(fabric: Fabric, key: str, function: Callable[..., Any], *arguments: Any) -> list[Any]:
    """All-gather each cluster's result of `function`, which must return or raise on all ranks of a cluster alike.

    If it raises a `ConfigError` or `FleetError` on any cluster, all clusters raise.
    """
    result = None
    error = None
    try:
        result = function(*arguments)
    except (ConfigError, FleetError) as caught:
        error = caught
    reports = fabric.gather(key, [str(error) if error else None, result])
    if error is not None:
        raise error
    for cluster, (reason, _) in zip(fabric.present, reports, strict=True):
        if reason is not None:
            raise FleetError(f"cluster {fabric.names[cluster]} cannot start: {reason}")
    return [result for _, result in reports]
