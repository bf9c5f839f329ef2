"""The training loop's part in a change of the cluster list: stop at a common step, and redistribute the data."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Protocol, runtime_checkable

from moe_fragment.fault_tolerance.handover import hand_over
from moe_fragment.run_directory import read_failed_over, write_change_stop, write_failed_over

if TYPE_CHECKING:
    from moe_fragment.runtime.loop import TrainLoop


@runtime_checkable
class DividedSource(Protocol):
    """A `BatchSource` that divides common data among the clusters."""

    split: dict[str, Any]
    """A JSON description of the division, which is saved in checkpoints."""

    def continue_after(self, changes: Sequence[Mapping[str, Any]]) -> None:
        """Skip the samples that the fleet read before its cluster list changed.

        `changes` is the run's `Progress.topology_changes` and must not be empty.
        """


class TopologyChanges:
    """Prepares a run for a new cluster list, and continues it afterwards. `Resume` makes the change itself."""

    def __init__(self, loop: TrainLoop, data: object) -> None:
        self._loop, self._fleet, self._fabric = loop, loop.fleet, loop.fleet.fabric
        self._data = data if isinstance(data, DividedSource) else None
        loop.checkpointer.data_split = self._data.split if self._data is not None else {}

    def start(self) -> None:
        """Adapt the data order and status files to earlier changes of the cluster list.

        Call this after the training progress has been restored. Not collective.
        """
        changes, directory = self._loop.progress.topology_changes, self._fleet.directory
        if changes and self._data is not None:
            with self._fleet.local_work(loading=True):  # sorts each dataset
                self._data.continue_after(changes)
        if self._fleet.rank.is_first:
            write_change_stop(directory, None)
            if changes and (failed_over := read_failed_over(directory)):
                write_failed_over(directory, [name for name in failed_over if name in self._fabric.names])

    def prepare_if_due(self, *, can_train: bool) -> str:
        """Prepare to stop if a change of the cluster list was requested. Collective over the fleet.

        Saves a checkpoint and copies the experts of retiring clusters to one that stays. Returns the reason to stop, or
        an empty string to keep training.

        A fleet that `can_train` first reaches an outer step, so that no inner step of a retiring cluster is lost.
        """
        loop, fabric, config, progress = self._loop, self._fabric, self._fleet.config, self._loop.progress
        if not (config.placement.hand_over or fabric.change_requested):
            return ""
        if can_train and (
            progress.merged_by != progress.consumed_by or fabric.contributing != fabric.present
        ):
            return ""
        loop.save_once(scheduled=False)
        requests = fabric.gather("retiring clusters", [*config.placement.hand_over, *fabric.retiring])
        retiring = [name for name in fabric.names if any(name in request for request in requests)]
        done = hand_over(fabric, self._fleet.directory, progress.step, retiring, config.fabric.load_timeout_s)
        if self._fleet.rank.is_first:
            write_change_stop(self._fleet.directory, done)
        outcomes = [
            f"cluster {name} {'has handed' if name in done else 'could not hand'} over its experts"
            for name in retiring
        ]
        return "; ".join([f"stopped after step {progress.step} for a topology change", *outcomes])
