"""Tell a cluster that has failed from one that was replaced, for example while its machine was frozen.

An instance is one `moe-fragment join`. The id of each of its attempts begins with the id of the instance, so ranks that
outlive a failed attempt are not taken for a replacement.
"""

from __future__ import annotations

import uuid

from moe_fragment.coordination.instance import INSTANCE, has_other_instance
from moe_fragment.launch.preflight import LaunchError
from moe_fragment.launch.processes import Launcher, environment
from moe_fragment.launch.startup_phases import PHASES

REPLACED = 3
"""Exit code of a `join` that was replaced. With 0 or 2, Kubernetes would end the Job, including the replacement."""
_ADMITTED_PHASE = PHASES.index("loading the data")


class ClusterReplacedError(LaunchError):
    """Another instance has taken this cluster's place in the fleet."""


class Instance:
    """This instance of `cluster`, whose fleet meets at `address`: `host:port`, or a folder in an object store."""

    def __init__(self, cluster: str, address: str, heartbeat_timeout_s: float) -> None:
        self._cluster = cluster
        self._address = address
        self._heartbeat_s = heartbeat_timeout_s
        self._id = uuid.uuid4().hex
        self._was_admitted = False

    def environment(self) -> dict[str, str]:
        """Return the environment for the ranks of this instance."""
        return {**environment(), INSTANCE: self._id}

    def check_not_replaced(self, failed: Launcher) -> None:
        """Raise `ClusterReplacedError` if another instance runs the cluster now. Call this after each failed attempt.

        An instance that the fleet has never admitted was not replaced. Its predecessor may be about to leave.
        """
        if failed.phase >= _ADMITTED_PHASE:
            self._was_admitted = True
        if self._was_admitted and has_other_instance(
            self._address, self._cluster, self._id, self._heartbeat_s
        ):
            raise ClusterReplacedError(
                f"cluster {self._cluster} was replaced: another launcher is running it now, so this one exits; "
                "the run continues, and this machine can be released"
            )
