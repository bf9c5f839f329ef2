"""Makes startup atomic: every cluster accepts the state it has loaded, or all keep their original checkpoints."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from moe_fragment.checkpoint.retention import keep_only, restore_replaced
from moe_fragment.fabric import Fabric, FleetError
from moe_fragment.run_directory import saved_steps
from moe_fragment.schema import ConfigError


def try_on_cluster(fabric: Fabric, function: Callable[..., None], *arguments: Any) -> Exception | None:
    """Call a function on every rank of the cluster, and return the ConfigError or FleetError if any raises one."""
    try:
        fabric.run_on_all_ranks(function, *arguments)
    except (ConfigError, FleetError) as error:
        return error
    return None


def vote(fabric: Fabric, key: str, error: Exception | None, state: Mapping[str, Any]) -> Exception | None:
    """Vote on whether to start training. Collective over the fleet.

    Return None if the start is accepted. All clusters return an exception instead if any cluster passes an `error`, or
    if `state` differs between clusters.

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
    """Commits or rolls back the checkpoints that are rebuilt from peers during a start.

    Create it before anything is written. `receives` says whether this cluster's checkpoint is rebuilt.
    """

    def __init__(self, fabric: Fabric, directory: Path, step: int, *, receives: bool) -> None:
        self._fabric, self._directory, self._step = fabric, directory, step
        self._writes = receives and fabric.local_rank == 0
        self._original_steps = saved_steps(directory)

    def commit(self) -> None:
        """Make the rebuilt checkpoint permanent by deleting the old checkpoint that it replaced."""
        if self._writes:
            keep_only(self._directory, saved_steps(self._directory))

    def discard_initial_weights(self) -> None:
        """Delete the temporary step-0 checkpoint after a failed restore from peers.

        A cluster that has no checkpoint saves its initial weights as step 0, as an input to that restore.
        """
        if self._writes and not self._original_steps and saved_steps(self._directory) == [0]:
            keep_only(self._directory, [])

    def roll_back(self) -> None:
        """Restore the original checkpoints; collective over the fleet.

        Clusters that had no checkpoint of this step delete the rebuilt one before the rest restore their old ones. This
        reverses the order in `PeerRestore`, so that the next start can recover if the rollback is interrupted.
        """
        replaced = self._step in self._original_steps
        if self._writes and not replaced:
            keep_only(self._directory, self._original_steps)
        self._fabric.gather("rollback", None)
        if self._writes and replaced:
            restore_replaced(self._directory, self._step)
        self._fabric.gather("completed rollback", None)  # a launch ends all clusters as soon as one exits
