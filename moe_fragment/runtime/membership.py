"""Follows which clusters are in the fleet, and reports those that leave or join."""

from __future__ import annotations

from collections.abc import Sequence

from moe_fragment.checkpoint.progress import Progress
from moe_fragment.checkpoint.train_state import TrainState
from moe_fragment.observe.layout import GONE
from moe_fragment.runtime.context import RunContext
from moe_fragment.runtime.hooks import HookDispatcher
from moe_fragment.sync.health import OuterStepFailures


class MembershipTracker:
    """Logs changes of the fleet's membership. Not collective."""

    def __init__(
        self,
        context: RunContext,
        progress: Progress,
        hooks: HookDispatcher,
        state: TrainState,
    ) -> None:
        self._config = context.config
        self._fabric = context.fabric
        self._progress = progress
        self._hooks = hooks
        self._state = state
        self.outer_step_failures = OuterStepFailures(context.config.fabric.max_retries)
        self._present = context.fabric.all_clusters

    def report(self, kind: str, message: str) -> None:
        """Log an event that was caused by a cluster leaving or joining.

        Any newly lost clusters are logged first, so that the cause precedes the effect in the log.
        """
        self.record_lost_clusters(self._progress.step)
        self._hooks.log_event(kind, message)

    def record_lost_clusters(self, step: int, consequence: str = "training continues without it") -> None:
        """Log each cluster that was lost since the last call.

        The text `consequence` is appended to the log message.
        """
        if self._fabric.present == self._present:
            return
        for cluster in self._present:
            if cluster not in self._fabric.present:
                self.report_lost(self._fabric.names[cluster], consequence, step)
        self._present = self._fabric.present
        self.outer_step_failures.reset()

    def record_joining(self, joining: Sequence[int]) -> None:
        """Count the clusters in `joining` as present, so that they are reported as lost if they fail to join."""
        self._present = tuple(sorted({*self._present, *joining}))
        self.outer_step_failures.reset()

    def reset(self) -> None:
        """Accept the fleet's current membership without reporting a change."""
        self._present = self._fabric.present

    def report_lost(self, name: str, consequence: str, step: int) -> None:
        """Log that the cluster `name` is gone, with the cause and the `consequence`."""
        cause = self._fabric.lost_clusters.get(name, "it missed the rendezvous")
        state = self._state
        mode = self._config.mode
        has_lost_experts = mode.partition_unit == "experts" and any(
            set(held[self._fabric.names.index(name)]).difference(
                *(held[peer] for peer in self._fabric.present)
            )
            for held in state.placement.layers.values()
        )
        self._hooks.log_event(
            GONE,
            f"cluster {name} is gone ({cause}); {consequence}",
            step,
            cluster=name,
            masked=has_lost_experts and mode.masks_lost_experts,
            stale=has_lost_experts and not state.info.frozen_experts,
        )
        self.report_change(lost=[name])

    def report_change(self, joined: Sequence[str] = (), lost: Sequence[str] = ()) -> None:
        """Tell the callbacks which clusters have joined or left."""
        for callback in self._hooks.callbacks:
            callback.on_membership_change(list(joined), list(lost))
