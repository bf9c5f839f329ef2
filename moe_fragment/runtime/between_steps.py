"""What inference and `save_model` need from the training loop to use the whole fleet between two steps."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from moe_fragment.checkpoint.progress import Progress
from moe_fragment.fabric import FleetError
from moe_fragment.replicas.policy import ReplicaPolicy
from moe_fragment.run_directory import CheckpointError
from moe_fragment.runtime.context import RunContext
from moe_fragment.runtime.saver import Saver

log = logging.getLogger(__name__)


class ModelUnavailableError(FleetError):
    """Inference or `save_model` could not reach a part of the model that another cluster holds.

    The current step has been saved. A script may catch this error and continue its loop over `FleetManager.steps`.
    """


class BetweenSteps:
    """Brings the clusters together outside a training step, and saves their work if that fails.

    Attributes:
        wait_for_peers: waits until asynchronous clusters have reached this cluster's step.
        has_entered_loop: whether the script has asked for its first step.
        is_evaluating: whether `Callback.evaluate` is running, which clusters that are catching up also call.
    """

    def __init__(
        self,
        context: RunContext,
        progress: Progress,
        saver: Saver,
        replicas: ReplicaPolicy,
        wait_for_peers: Callable[[], None],
    ) -> None:
        self._fabric = context.fabric
        self._saver = saver
        self._replicas = replicas
        self.progress = progress
        self.wait_for_peers = wait_for_peers
        self.attempts = context.config.fabric.max_retries + 1
        self.has_entered_loop = False
        self.is_evaluating = False

    @property
    def obstacle(self) -> str:
        """Why some connected cluster will not make the script's current call, or an empty string."""
        fabric = self._fabric
        if fabric.is_late_joiner and not self.has_entered_loop:
            return (
                "this cluster has rejoined a fleet that is already in its training loop; before the loop, skip the "
                "call if fleet.fabric.is_late_joiner is true"
            )
        catching_up = fabric.filter_present(fabric.catching_up)
        if catching_up and not self.is_evaluating and not self._saver.checkpointer.state.sync.lockstep:
            return (
                f"cluster {fabric.names[catching_up[0]]} skips the body of the training loop until it has caught up; "
                "make the call in Callback.evaluate, or catch ModelUnavailableError"
            )
        return ""

    def require_experts(self) -> None:
        """Reconnect after a failure, and replace a lost cluster's experts as training does. Collective."""
        self._replicas.update(self.progress)
        if problem := self._replicas.problem:
            raise ModelUnavailableError(f"the experts of a lost cluster are unavailable: {problem}")

    @contextmanager
    def saving_on_failure(self) -> Iterator[None]:
        """Save a checkpoint if the block raises a `FleetError`, which may end the script."""
        try:
            yield
        except FleetError:
            try:
                if self.progress.step:
                    self._saver.save_once(scheduled=False)
            except CheckpointError as error:
                log.error("%s", error)
            raise
