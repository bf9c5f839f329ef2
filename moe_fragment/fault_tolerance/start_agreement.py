"""Lets the clusters agree on whether to start training.

Each cluster loads its training state and then votes. If any cluster cannot start, all clusters undo the changes that
startup made to their checkpoints.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from moe_fragment.checkpoint.retention import keep_only, restore_replaced
from moe_fragment.fabric import Fabric, FleetError
from moe_fragment.run_directory import saved_steps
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
            return FleetError(
                f"clusters {names[0]} and {name} start with different weights (mismatch in the "
                f"{differences[0]}); compare model.pretrained, or the run directories they resume from"
            )
    return None


class CheckpointTransaction:
    """Commits or rolls back the checkpoint changes made at startup.

    At startup, a cluster's checkpoint may be rebuilt from the state of other clusters. `receives` is True on such a
    cluster. Create the transaction before writing any checkpoint, because it records which ones already exist.
    """

    def __init__(self, fabric: Fabric, directory: Path, step: int, *, receives: bool) -> None:
        self._fabric, self._directory, self._step = fabric, directory, step
        self._writes = receives and fabric.local_rank == 0
        self._original_steps = saved_steps(directory)

    def commit(self) -> None:
        """Keep the checkpoint that was rebuilt from other clusters at startup.

        Deletes the backup of the original checkpoint, so a rollback is no longer possible.
        """
        if self._writes:
            keep_only(self._directory, saved_steps(self._directory))

    def discard_initial_weights(self) -> None:
        """Delete the temporary checkpoint of this cluster's initial weights.

        A cluster without a checkpoint saves its initial weights as step 0 before it restores state from other clusters.
        Call this method if that restore fails.
        """
        if self._writes and not self._original_steps and saved_steps(self._directory) == [0]:
            keep_only(self._directory, [])

    def roll_back(self) -> None:
        """Undo the checkpoint changes made at startup. Collective over the fleet.

        At startup, a cluster's checkpoint may be rebuilt from the state of other clusters. This method first deletes
        newly added checkpoints, and then restores overwritten ones. Undoing the writes in reverse order lets the next
        launch recover from an interrupted rollback.
        """
        replaced = self._step in self._original_steps
        if self._writes and not replaced:
            keep_only(self._directory, self._original_steps)
        self._fabric.gather("rollback", None)
        if self._writes and replaced:
            restore_replaced(self._directory, self._step)
        self._fabric.gather("completed rollback", None)  # a launch ends all clusters as soon as one exits
