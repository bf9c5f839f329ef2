"""What is examined: this host, and what a recipe wants of it."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Generic, TypeVar

from moe_fragment.doctor.background import at_once
from moe_fragment.doctor.gpus import Gpus, find_gpus
from moe_fragment.doctor.machine import is_this_machine
from moe_fragment.settings.recipe import Recipe
from moe_fragment.topology import Cluster, Host, Topology

T = TypeVar("T")
_PROGRAM_S = 60.0


class Once(Generic[T]):
    """An answer that several checks want, side by side, and that is looked for once.

    Args:
        find: finds it.
    """

    def __init__(self, find: Callable[[], T]) -> None:
        self._find, self._lock, self._found = find, threading.Lock(), list[T]()

    def __call__(self) -> T:
        with self._lock:
            if not self._found:
                self._found.append(self._find())
            return self._found[0]


class Subject:
    """This host and a recipe.

    Args:
        recipe: None for the host and the installation alone.
        clusters: names of those that run here; None for those whose hosts say so.
        hosts: where the ranks of each of them run, if not as the topology says; nothing for this machine alone.
        coordinator: `host:port`; default the topology's.
        limit_s: how long checks may take.
        told: what processes with torch say on a topic, see `Probe`; None where there is no time for them.
    """

    def __init__(
        self,
        recipe: Recipe | None = None,
        *,
        clusters: Sequence[str] | None = None,
        hosts: Sequence[Host] | None = None,
        coordinator: str | None = None,
        limit_s: float = 10.0,
        told: Callable[[str], Mapping[str, Any] | None] | None = None,
    ) -> None:
        self.recipe = recipe
        self.topology: Topology | None = recipe.fleet() if recipe else None
        self._named, self._hosts = clusters, hosts
        self.coordinator = coordinator or (self.topology.coordinator if self.topology else None)
        self._until_s = time.monotonic() + limit_s
        self._told = told
        self.gpus: Once[Gpus] = Once(lambda: find_gpus(self.left_s))
        """What the NVIDIA driver says."""
        self._here: Once[tuple[Cluster, ...]] = Once(self._find_clusters)
        self._places: dict[str, int] = {}

    @property
    def left_s(self) -> float:
        """How long a check may wait for an external program, such as ssh or nvidia-smi."""
        return min(_PROGRAM_S, max(0.1, self._until_s - time.monotonic()))

    @property
    def is_hurried(self) -> bool:
        """Whether a launch waits, so that torch cannot be asked."""
        return self._told is None

    def told(self, topic: str) -> Mapping[str, Any] | None:
        """What torch, transformers and DeepSpeed say on a topic; None if nobody was asked, or nobody has answered."""
        return None if self._told is None else self._told(topic)

    @property
    def clusters(self) -> tuple[Cluster, ...]:
        """Those that run on this host, as far as that can be told."""
        return self._here()

    def _find_clusters(self) -> tuple[Cluster, ...]:
        if self.topology is None:
            return ()
        if self._named is not None:
            named = tuple(self.topology.clusters[self.topology.index(name)] for name in self._named)
            return named if self._hosts is None else tuple(map(self._moved, named))
        found = []
        for cluster, place in zip(
            self.topology.clusters, at_once(_place, self.topology.clusters), strict=True
        ):
            if cluster.is_local or place is not None:
                self._places[cluster.name] = place or 0
                found.append(cluster)
        return tuple(found)

    def _moved(self, cluster: Cluster) -> Cluster:
        hosts = tuple(self._hosts or ())
        processes = None if hosts else cluster.size
        return cluster.model_copy(update={"hosts": hosts, "processes": processes, "start": None})

    def host_index(self, cluster: Cluster) -> int:
        """Which of the cluster's hosts this is; the first if none has its name."""
        if cluster.name not in self._places:
            self._places[cluster.name] = _place(cluster) or 0
        return self._places[cluster.name]

    def ranks(self, cluster: Cluster) -> int:
        """How many ranks of a cluster run on this host."""
        if not cluster.hosts:
            return cluster.ranks_per_host
        return cluster.hosts[self.host_index(cluster)].slots

    @property
    def on_accelerators(self) -> tuple[Cluster, ...]:
        """Clusters here that do not train on the CPU."""
        return tuple(cluster for cluster in self.clusters if cluster.accelerator != "cpu")


def _place(cluster: Cluster) -> int | None:
    """Which of the cluster's hosts this machine is; None if none has its name or address."""
    own = at_once(is_this_machine, [host.host for host in cluster.hosts])
    return own.index(True) if True in own else None
