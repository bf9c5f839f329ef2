"""The hooks through which the training loop reports progress and requests evaluations."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from moe_fragment.checkpoint.progress import Progress
from moe_fragment.runtime.step import Step
from moe_fragment.sync.report import SyncReport


class Hooks:
    """The methods that the training loop calls on the run logger and on each `Callback`. They do nothing by default."""

    def check_start(self, resumed_step: int | None) -> None:
        """Called before training starts, to validate the run.

        Raise `ConfigError` to abort the start on all clusters. `resumed_step` is the step of the loaded checkpoint, or
        None for a new run.
        """

    def post_start(self, resumed_step: int | None) -> None:
        """Called when training starts. Override this hook to open files or connections.

        It is also called after a resume, a rejoin or a rollback. `resumed_step` is the step from which training
        continues, or None for a new run.
        """

    def post_step(self, step: Step) -> None:
        """Called after each training step, even if the optimizer update was skipped.

        If a step fails and is retried, this hook runs only once, after the last try.
        """

    def post_sync(self, reports: Sequence[SyncReport]) -> None:
        """Called after outer steps finish, whether they succeeded or failed.

        Each report describes the cross-cluster sync of one group of parameters.
        """

    def evaluate(self) -> None:
        """Evaluate the model every `train.eval_every` steps and after the last step.

        Under DiLoCo, the model has the global weights during this call, which are those that an export writes.
        """

    def post_evaluation(self, loss: float, tokens: int) -> None:
        """Handle a held-out loss, in nats per token, that was passed to `FleetManager.log_evaluation`."""

    def post_checkpoint(self, path: Path) -> None:
        """Handle the checkpoint that this cluster has just completed at `path`.

        Periodic checkpoints are written in the background, so the model may be some steps ahead of the checkpoint.
        """

    def on_membership_change(self, joined: Sequence[str], lost: Sequence[str]) -> None:
        """Handle clusters that joined or left the running fleet, given by name."""

    def on_event(self, kind: str, message: str, step: int, **fields: Any) -> None:
        """Handle an entry of the event log, such as a retried step or a warning."""

    def close(self) -> None:
        """Release resources when the rank leaves the fleet."""


class HookDispatcher:
    """Holds a rank's callbacks, and delivers events to them. Events wait until the run log is open."""

    def __init__(self, progress: Progress) -> None:
        self._progress = progress
        self.callbacks: list[Hooks] = []
        self._early_events: list[tuple[str, str, dict[str, Any]]] | None = []

    def start(self, resumed_step: int | None) -> None:
        """Run the `post_start` hooks, then deliver the events that were logged before."""
        for callback in self.callbacks:
            callback.post_start(resumed_step)
        events = self._early_events or []
        self._early_events = None
        for kind, message, fields in events:
            self.log_event(kind, message, resumed_step or 0, **fields)

    def log_event(self, kind: str, message: str, step: int | None = None, **fields: Any) -> None:
        """Add an entry to the event log, by default at the current step."""
        if self._early_events is not None:
            self._early_events.append((kind, message, fields))
            return
        for callback in self.callbacks:
            callback.on_event(kind, message, self._progress.step if step is None else step, **fields)
