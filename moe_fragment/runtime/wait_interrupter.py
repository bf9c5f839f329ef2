"""Ends a preempted cluster's wait for other clusters, so that it can save before its grace period is over.

The training thread reads the preemption notice only between steps, but a wait for a slow peer, a rendezvous or an
unreachable bucket can outlast any grace period. A thread therefore watches the notice, and makes the gateway leave the
fleet. Every wait then ends as it does for an evicted cluster: transfers fail, and a rendezvous raises `FleetError`.
"""

from __future__ import annotations

import threading

from moe_fragment.fabric import Fabric
from moe_fragment.launch.preemption import NOW, PreemptionNotice

_POLL_S = 0.2
_TOLERATED_POLLS = 5
"""How often the rank may be found waiting. Leaving after a vote is better, because the peers then repeat no step."""


class WaitInterrupter:
    """Watches `notice` on one rank until `close` is called.

    Attributes:
        is_due: whether the notice has told the cluster to leave now.
    """

    def __init__(self, notice: PreemptionNotice, fabric: Fabric) -> None:
        self.is_due = False
        self._notice = notice
        self._fabric = fabric
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._watch, name="preemption", daemon=True)
        self._thread.start()

    def _watch(self) -> None:
        waits = 0
        while not self._closed.wait(_POLL_S):
            self.is_due = self.is_due or self._notice.read() == NOW
            if self.is_due and not self._is_computing:
                waits += 1
            if waits > _TOLERATED_POLLS:
                self._fabric.leave()  # repeated, because a rendezvous may just have opened new links

    @property
    def _is_computing(self) -> bool:
        """Whether the rank works on a step, which leaving would discard without ending it any sooner."""
        return self._fabric.in_commit_scope and not self._fabric.clock.is_blocked

    def close(self) -> None:
        """Stop watching."""
        self._closed.set()
        self._thread.join()
