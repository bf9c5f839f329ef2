"""Training loop support for adding clusters to a run or removing them.

All clusters stop at the same step. After the restart, the unread data is divided among the new set of clusters.
"""

from __future__ import annotations

from moe_fragment.checkpoint.progress import Progress
from moe_fragment.data.sources import DividedSource
from moe_fragment.fault_tolerance.handover import hand_over
from moe_fragment.run_directory import read_failed_over, write_change_stop, write_failed_over
from moe_fragment.runtime.context import RunContext
from moe_fragment.runtime.saver import Saver


class TopologyChanges:
    """Handles the training loop's work when clusters are added to or removed from a run.

    Such a change needs a restart. This class saves a checkpoint before the stop. Loading that
    checkpoint onto the new set of clusters is left to `Resume`.
    """

    def __init__(self, context: RunContext, progress: Progress, saver: Saver, data: object) -> None:
        self._config = context.config
        self._rank = context.rank
        self._directory = context.directory
        self._fabric = context.fabric
        self._progress = progress
        self._saver = saver
        saver.checkpointer.data_split = data.split if isinstance(data, DividedSource) else {}

    def start(self) -> None:
        """Clear the entries about removed clusters from the status files in the run directory.

        Call this after restoring the training progress. Not collective.
        """
        changes = self._progress.topology_changes
        directory = self._directory
        if self._rank.is_first:
            write_change_stop(directory, None)
            if changes and (failed_over := read_failed_over(directory)):
                write_failed_over(directory, [name for name in failed_over if name in self._fabric.names])

    def prepare_if_due(self, *, can_train: bool) -> str:
        """Prepare to stop training if the user has asked to add or remove clusters. Collective over the fleet.

        Saves a checkpoint and copies the experts of departing clusters to a remaining cluster. If `can_train` is True,
        this is postponed until an outer step, so that the departing clusters' inner steps are not lost.

        Returns the reason for stopping, or an empty string if training should continue.
        """
        fabric = self._fabric
        config = self._config
        progress = self._progress
        if not (config.placement.hand_over or fabric.change_requested):
            return ""
        if can_train and (
            progress.merged_by != progress.consumed_by or fabric.contributing != fabric.present
        ):
            self._saver.checkpointer.state.sync.request_full_sync()
            return ""
        self._saver.save_once(scheduled=False)
        requests = fabric.gather("retiring clusters", [*config.placement.hand_over, *fabric.retiring])
        retiring = [name for name in fabric.names if any(name in request for request in requests)]
        done = hand_over(fabric, self._directory, progress.step, retiring, config.fabric.load_timeout_s)
        if self._rank.is_first:
            write_change_stop(self._directory, done)
        outcomes = [
            f"cluster {name} {'has handed' if name in done else 'could not hand'} over its experts"
            for name in retiring
        ]
        return "; ".join([f"stopped after step {progress.step} for a topology change", *outcomes])
