"""The information shared by all checks: this host, and what the run's config requires of it."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from moe_fragment.doctor.background import map_in_threads
from moe_fragment.doctor.gpus import Gpus, find_gpus
from moe_fragment.doctor.machine import is_this_machine
from moe_fragment.settings.fleet import FleetConfig
from moe_fragment.settings.recipe import Recipe
from moe_fragment.topology import Cluster, Host, Topology

_SUBPROCESS_TIMEOUT_S = 60.0


class Once[T]:
    """A thread-safe lazy value: the first call computes it, and later calls reuse it."""

    def __init__(self, compute: Callable[[], T]) -> None:
        self._compute, self._lock, self._result = compute, threading.Lock(), list[T]()

    def __call__(self) -> T:
        with self._lock:
            if not self._result:
                self._result.append(self._compute())
            return self._result[0]


class CheckContext:
    """The host and config that `moe-fragment doctor` checks.

    Args:
        config: a recipe or fleet config. If None, only the host and the installation are checked.
        clusters: the names of the clusters that run on this machine. If None, they are looked up in the topology.
        hosts: overrides the host list of each cluster in `clusters`. An empty list means this machine only.
        coordinator: the coordinator's `host:port`. Defaults to the address in the topology.
        limit_s: the total time limit for the checks.
        probe: returns the result of a named check that needs torch, such as `model`. These checks run in a subprocess.
            Pass None to run only the quick pre-launch checks.
        is_join: whether the checks precede `join`, which starts one cluster of a fleet and generates no secret.
    """

    def __init__(
        self,
        config: FleetConfig | None = None,
        *,
        clusters: Sequence[str] | None = None,
        hosts: Sequence[Host] | None = None,
        coordinator: str | None = None,
        limit_s: float = 10.0,
        probe: Callable[[str], Mapping[str, Any] | None] | None = None,
        is_join: bool = False,
    ) -> None:
        self.config, self.is_join = config, is_join
        self.recipe = config if isinstance(config, Recipe) else None
        self.topology: Topology | None = config.fleet() if config else None
        self._named, self._hosts = clusters, hosts
        self.coordinator = coordinator or (self.topology.coordinator if self.topology else None)
        self._until_s = time.monotonic() + limit_s
        self._probe = probe
        self.gpus: Once[Gpus] = Once(lambda: find_gpus(self.timeout_s))
        """Returns the GPUs that the NVIDIA driver reports, querying it only once."""
        self._local_clusters: Once[tuple[Cluster, ...]] = Once(self._find_clusters)
        self._host_indices: dict[str, int] = {}

    @property
    def timeout_s(self) -> float:
        """How long a check may wait for an external program, such as ssh or nvidia-smi."""
        return min(_SUBPROCESS_TIMEOUT_S, max(0.1, self._until_s - time.monotonic()))

    @property
    def is_quick(self) -> bool:
        """Whether only the quick pre-launch checks run, without importing torch."""
        return self._probe is None

    def probe(self, topic: str) -> Mapping[str, Any] | None:
        """Return a result from the subprocess that runs the checks that import torch, or None if it is unavailable.

        `topic` selects what was examined: `torch` (the installation), `model` (the recipe's model and data) or
        `trainer` (whether the training code can be imported).
        """
        return None if self._probe is None else self._probe(topic)

    @property
    def clusters(self) -> tuple[Cluster, ...]:
        """The clusters that are known to run on this host."""
        return self._local_clusters()

    def _find_clusters(self) -> tuple[Cluster, ...]:
        if self.topology is None:
            return ()
        if self._named is not None:
            named = tuple(self.topology.clusters[self.topology.index(name)] for name in self._named)
            return named if self._hosts is None else tuple(map(self._with_hosts, named))
        local = []
        for cluster, index in zip(
            self.topology.clusters, map_in_threads(_local_host_index, self.topology.clusters), strict=True
        ):
            if cluster.is_local or index is not None:
                self._host_indices[cluster.name] = index or 0
                local.append(cluster)
        return tuple(local)

    def _with_hosts(self, cluster: Cluster) -> Cluster:
        hosts = tuple(self._hosts or ())
        processes = None if hosts else cluster.size
        return cluster.model_copy(update={"hosts": hosts, "processes": processes, "start": None})

    def host_index(self, cluster: Cluster) -> int:
        """Return this machine's index among the cluster's hosts, or 0 if none of them matches."""
        if cluster.name not in self._host_indices:
            self._host_indices[cluster.name] = _local_host_index(cluster) or 0
        return self._host_indices[cluster.name]

    def ranks(self, cluster: Cluster) -> int:
        """Return the number of the cluster's ranks that run on this host."""
        if not cluster.hosts:
            return cluster.ranks_per_host
        return cluster.hosts[self.host_index(cluster)].slots

    @property
    def on_accelerators(self) -> tuple[Cluster, ...]:
        """The clusters on this host that train on accelerators rather than on the CPU."""
        return tuple(cluster for cluster in self.clusters if cluster.accelerator != "cpu")


def _local_host_index(cluster: Cluster) -> int | None:
    """Return this machine's index among the cluster's hosts, or None if it is not one of them."""
    is_local = map_in_threads(is_this_machine, [host.host for host in cluster.hosts])
    return is_local.index(True) if True in is_local else None
