"""The communication error of the current training step."""

from __future__ import annotations

import logging
import threading

from moe_fragment.fabric.gateway import Gateway
from moe_fragment.fabric.rails import ExchangeError
from moe_fragment.launch.interruption import announce_interruption

log = logging.getLogger(__name__)


class StepFailure:
    """Keeps the first error that any thread reports in a step, and closes the links that the step uses."""

    def __init__(self, gateway: Gateway) -> None:
        self.error: ExchangeError | None = None
        self.lost = False
        """Whether the current step is certain to fail on all clusters."""
        self.unreachable: list[str] = []
        """The clusters that could not be reached since the last rendezvous."""
        self.step_needs_side = False
        """Whether the side rail is running a collective whose result the current step needs."""
        self._gateway = gateway
        self._lock = threading.Lock()

    def record(self, error: ExchangeError, *, lost: bool = True) -> None:
        """Record the step's first communication error, and close the links so that peers stop waiting.

        Clusters vote at the end of each step on whether to apply the update. `lost=True` tells the peers that the
        update will be discarded. Pass False if this cluster may already have voted yes, because the peers could then
        still apply the update.
        """
        with self._lock:
            is_first = self.error is None
            if is_first:
                # The traceback's frames would keep the failed transfers, and with them the connections, alive.
                self.error = error.with_traceback(None)
                self.lost = lost
        if is_first:
            self._announce(error, lost)
        if self.step_needs_side:  # or that collective would wait for the join timeout
            self._gateway.hang_up_side(str(error))

    def _announce(self, error: ExchangeError, lost: bool) -> None:
        if error.silent:
            self.unreachable = [error.silent]
        error.__cause__ = None
        error.__context__ = None
        log.warning("%s", error)
        announce_interruption(str(error))
        if self._gateway.rail is not None:
            self._gateway.rail.drop(str(error), lost=lost)

    def clear(self) -> None:
        """Forget the error. `unreachable` is kept for the next rendezvous."""
        self.error = None
        self.lost = False
