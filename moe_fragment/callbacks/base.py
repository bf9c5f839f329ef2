"""The hooks through which `FleetManager` reports progress and requests evaluations."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from moe_fragment.runtime.manager import FleetManager
    from moe_fragment.runtime.step import Step
    from moe_fragment.sync import SyncReport


class Callback:
    """Base class for logging, evaluation and experiment trackers. Override only the hooks that you need.

    Every hook runs on every rank; check `self.fleet.rank.is_first` to act once per cluster. Only `evaluate` may
    communicate with other clusters.
    """

    fleet: FleetManager
    """The manager that calls the hooks, set by `FleetManager.prepare`."""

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
        """Evaluate the model every `train.eval_every` steps and after the last step."""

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
