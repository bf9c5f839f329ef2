"""Determine from the run directory how long a run is and whether a cluster has finished it."""

from __future__ import annotations

import time
from collections.abc import Iterable

from moe_fragment.catalog.lost_experts import lost_clusters
from moe_fragment.catalog.restore import plan_restore
from moe_fragment.catalog.run import list_run
from moe_fragment.launch.processes import Launcher
from moe_fragment.observe.follow import Follower
from moe_fragment.run_directory import (
    CheckpointError,
    is_final_checkpoint,
    is_script_finished,
    read_finished_elsewhere,
    read_total_steps,
    reset_script_state,
)
from moe_fragment.settings import epochs
from moe_fragment.settings.fleet import FleetConfig
from moe_fragment.settings.recipe import Recipe


def total_steps(config: FleetConfig, cluster: str | None = None) -> int:
    """Return the number of steps that the run will train for, or 0 if that is not known yet.

    Clusters record this number in their run directories. `cluster` selects the directory to read. By default, all are
    searched.
    """
    if isinstance(config, Recipe):
        return epochs.total_steps(config, cluster)
    names = [cluster] if cluster else config.fleet().names
    return max(read_total_steps(config.run_directory / name) for name in names)


def has_finished(config: FleetConfig, cluster: str) -> bool:
    """Return whether `cluster` has finished training.

    A cluster has finished once the final checkpoint is saved, the user's training script has completed, or it has
    learned that the run was finished without it.
    """
    directory, steps = config.run_directory / cluster, total_steps(config, cluster)
    if (settings := read_finished_elsewhere(directory)) and settings == config.fingerprint():
        return True
    return (steps > 0 and is_final_checkpoint(directory, steps)) or bool(
        config.script and is_script_finished(directory)
    )


def has_final_state(config: FleetConfig, failed: Iterable[str]) -> bool:
    """Return whether an export would choose the run's last step, and the `failed` clusters were absent from it."""
    directories = [config.run_directory / name for name in config.fleet().names]
    try:
        catalog = list_run(directories, with_remote=True)
        state = plan_restore(catalog).state
    except CheckpointError:
        return False
    if state is None or state.lacking or not set(failed) <= set(state.trunk.absent):
        return False
    return state.step == total_steps(config) and state.trunk.is_synced and not lost_clusters(catalog, state)


class ScriptAttempt:
    """Tracks one execution of a user's training script, to recognize failures that a restart would not fix.

    Create this object before starting the script on `clusters`. The constructor resets the script's completion status
    in their run directories, because the user may have edited the script since the last execution.
    """

    def __init__(self, config: FleetConfig, clusters: Iterable[str]) -> None:
        self._config, self._start_time = config, time.time()
        self._stepped: set[str] = set()
        for name in clusters:
            reset_script_state(config.run_directory / name)

    def failed_in_first_step(self, launcher: Launcher) -> bool:
        """Return whether the training script raised an error before logging its first step.

        Steps logged by earlier executions of the script do not count.
        """
        if launcher.cluster not in self._stepped:
            latest = Follower(
                self._config.run_directory, [launcher.cluster], self._start_time
            ).latest_status()
            if latest is None or latest.time < self._start_time:
                return launcher.process.poll() == 1
            self._stepped.add(launcher.cluster)
        return False

    def failed_after_training(self, launcher: Launcher) -> bool:
        """Return whether the script failed in the code that follows its training loop."""
        return bool(launcher.process.poll()) and has_finished(self._config, launcher.cluster)
