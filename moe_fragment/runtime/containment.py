"""Acts on skipped steps, and on clusters whose work was left out.

An outer step restores such a cluster from the global weights. Where that is impossible, the cluster exits without
saving, and rejoins from its last healthy checkpoint and its peers. At the third fault, the cluster is dropped.

All clusters learn from the same vote who leaves. The others then rendezvous at once, so no transfer waits for it, and
their next checkpoint records it as absent.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from pathlib import Path
from typing import NoReturn

from pydantic import TypeAdapter

from moe_fragment.checkpoint.progress import Progress
from moe_fragment.coordination.errors import FleetConfigError
from moe_fragment.fabric import OK, FleetError
from moe_fragment.observe.layout import DROPPED, RESTORING, STEP_SKIPPED
from moe_fragment.runtime.context import RunContext
from moe_fragment.runtime.hooks import HookDispatcher
from moe_fragment.runtime.optimizer_step import StepExecutor, StepReport
from moe_fragment.runtime.saver import Saver
from moe_fragment.sync.cluster_health import worst_by_cluster
from moe_fragment.sync.report import SyncReport
from moe_fragment.sync.update_check import Exclusion, Fault

MAX_EXCLUSIONS = 3
_RECENT_STEPS = 1000
_RECENT_OUTER_STEPS = 10
"""An exclusion counts for `_RECENT_STEPS` steps or this many sync intervals, whichever is longer."""
_STEPS = TypeAdapter(list[int])


class ClusterDroppedError(FleetConfigError):
    """This cluster keeps producing bad updates, so restarting it is futile."""


class ExclusionRecord:
    """The steps at which a cluster was left out. The file survives a restart, but not a move to another machine."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / ".exclusions.json"

    def read(self) -> list[int]:
        """Return the recorded steps; none if the file is missing or damaged."""
        try:
            return _STEPS.validate_json(self._path.read_bytes())
        except OSError, ValueError:
            return []

    def write(self, steps: list[int]) -> None:
        """Replace the recorded steps. A full disk is ignored."""
        with contextlib.suppress(OSError):
            self._path.write_bytes(_STEPS.dump_json(steps))


class Containment:
    """Removes bad clusters from the fleet, and stops a run that only skips steps. Construction is collective."""

    def __init__(
        self,
        context: RunContext,
        progress: Progress,
        hooks: HookDispatcher,
        executor: StepExecutor,
        saver: Saver,
    ) -> None:
        self._config = context.config
        self._rank = context.rank
        self._fabric = context.fabric
        self._progress = progress
        self._hooks = hooks
        self._saver = saver
        self._sync = executor.sync
        self._health = executor.sync.layout.health
        self._skipped_in_a_row = 0
        self._record = ExclusionRecord(context.directory)
        self._excluded_at = self._fabric.cluster_broadcast(self._record.read())
        self._health.earlier = len(self._excluded_at)

    def after_step(self, report: StepReport, syncs: Sequence[SyncReport], *, is_idle: bool) -> None:
        """Act on a step that was applied or skipped, and on its outer steps. Collective over the fleet.

        `is_idle` means that this cluster had no samples left, while its peers still have some.

        Raises:
            FleetError: this cluster must restart, or too many steps were skipped.
            ClusterDroppedError: this cluster is dropped.
        """
        is_usable = report.outcome == OK or report.is_spike  # The spike check limits its own skips.
        self._skipped_in_a_row = 0 if is_usable or is_idle else self._skipped_in_a_row + 1
        if self._skipped_in_a_row or report.is_spike:
            self._hooks.log_event(STEP_SKIPPED, f"step {self._progress.step} was skipped: {report.reason}")
        elif not is_idle:
            self._saver.checkpointer.loss_trend.record(report.loss)
        self.after_syncs(syncs, report.exclusions)
        self._check_skipped(report)

    def after_syncs(self, syncs: Sequence[SyncReport], blamed: Sequence[Exclusion] = ()) -> None:
        """Act on outer steps, and on the clusters `blamed` for a skipped step. Collective over the fleet."""
        restarting = {exclusion.cluster for exclusion in blamed}
        exclusions = [*blamed, *(each for sync in syncs for each in sync.exclusions)]
        own = [exclusion for exclusion in worst_by_cluster(exclusions) if self._is_own(exclusion)]
        self._count(own)
        leaving = [
            exclusion
            for exclusion in worst_by_cluster(exclusions)
            if exclusion.cluster in restarting or self._must_leave(exclusion)
        ]
        for exclusion in leaving:
            self._log_departure(exclusion)
        if own and own[0] in leaving:
            self._leave(own[0])
        if leaving:
            self._fabric.request_rendezvous()
            self._fabric.update_membership(self._progress.step)
        if own or blamed:  # the cause of the skipped steps is gone
            self._skipped_in_a_row = 0
            self._health.non_finite_steps = 0

    def _is_own(self, exclusion: Exclusion) -> bool:
        return exclusion.cluster == self._fabric.cluster

    def _must_leave(self, exclusion: Exclusion) -> bool:
        return exclusion.fault == Fault.STATE or not self._sync.can_reset_cluster or _is_dropped(exclusion)

    def _count(self, own: Sequence[Exclusion]) -> None:
        """Update the record of this cluster's recent exclusions."""
        step = self._progress.step
        window = max(_RECENT_STEPS, _RECENT_OUTER_STEPS * self._config.sync.every)
        steps = [earlier for earlier in self._excluded_at if abs(step - earlier) <= window]
        # Overlapped outer steps can report one exclusion after different steps.
        if own and len(steps) <= own[0].earlier:
            steps = [] if _is_dropped(own[0]) else [*steps, step]  # the user may repair a dropped cluster
        if steps != self._excluded_at and self._rank.is_first:
            self._record.write(steps)
        self._excluded_at = steps
        self._health.earlier = len(steps)

    def _check_skipped(self, report: StepReport) -> None:
        limit = self._config.train.max_skipped_steps
        if self._skipped_in_a_row < limit:
            return
        has_peers = len(self._fabric.contributing) > 1
        if has_peers and not self._sync.lockstep and self._health.non_finite_steps >= limit:
            detail = f"its last {limit} steps had no finite gradients (train.max_skipped_steps)"
            exclusion = Exclusion(self._fabric.cluster, Fault.GRADIENTS, self._health.earlier, detail)
            self._count([exclusion])
            self._log_departure(exclusion)
            self._leave(exclusion)
        raise FleetError(
            f"{self._skipped_in_a_row} steps in a row were skipped (train.max_skipped_steps), "
            f"the last one because: {report.reason}"
        )

    def _describe(self, exclusion: Exclusion) -> str:
        name = self._fabric.names[exclusion.cluster]
        if _is_dropped(exclusion):
            return (
                f"cluster {name} is dropped after step {self._progress.step}, because it was left out "
                f"{MAX_EXCLUSIONS} times; this time, {exclusion.reason}"
            )
        return f"cluster {name} must restart after step {self._progress.step}, because {exclusion.reason}"

    def _log_departure(self, exclusion: Exclusion) -> None:
        kind = DROPPED if _is_dropped(exclusion) else RESTORING
        self._hooks.log_event(kind, self._describe(exclusion), cluster=self._fabric.names[exclusion.cluster])

    def _leave(self, exclusion: Exclusion) -> NoReturn:
        self._saver.has_valid_state = False
        self._fabric.leave()
        if _is_dropped(exclusion):
            raise ClusterDroppedError(
                f"{self._describe(exclusion)}. Check its devices and its data before you start it again. If the other "
                "clusters were left out too, lower train.learning_rate"
            )
        raise FleetError(
            f"{self._describe(exclusion)}. It continues from its last healthy checkpoint or a peer"
        )


def _is_dropped(exclusion: Exclusion) -> bool:
    return exclusion.earlier + 1 >= MAX_EXCLUSIONS
