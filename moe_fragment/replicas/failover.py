"""Replaces the experts of disconnected clusters with frozen replicas, so that the model stays complete.

When the fleet's membership changes, the remaining clusters run two all-gathers. In the first, each cluster reports the
age of its saved copies of the missing experts, and how many replicas fit in its memory. Every cluster then computes the
same assignment of experts to clusters and loads its part. The second all-gather confirms that loading succeeded. From
then on, tokens for the missing experts are dispatched to the replicas.

This cannot deadlock: decisions depend only on the membership and the gathered values, which are equal on all clusters.
If an all-gather fails, the clusters reconnect and start again.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import torch

from moe_fragment.checkpoint.progress import Progress
from moe_fragment.fabric import FAILED, OK, FleetError
from moe_fragment.observe.layout import FAILOVER_REPLICAS, MASKED, REPLICAS
from moe_fragment.placement import Placement
from moe_fragment.prose import join_names
from moe_fragment.replicas.policy import ReplicaPolicy, Report
from moe_fragment.replicas.sources import ReplicaSources, Source
from moe_fragment.replicas.store import ReplicaStore, Servers
from moe_fragment.schema import ConfigError
from moe_fragment.settings.experts import MASKING_COST
from moe_fragment.settings.fleet import FleetConfig

_NO_SOURCE = -1
_RETRY_CALLS = 60
"""While the fleet waits, it looks for sources and memory again after this many calls of `update`."""


class NoReplicaError(Exception):
    """Raised when frozen replicas cannot replace a disconnected cluster's experts. The message gives the reason."""


class _VoteFailedError(Exception):
    pass


@dataclass(frozen=True)
class _Offer:
    """How many replicas per layer fit on a cluster, and the step of its copy of each lost cluster's experts."""

    capacity: int
    steps: Sequence[float]


@dataclass(frozen=True)
class _Loaded:
    has_failed: bool
    oldest_step: int


def assign_servers(
    placement: Placement, steps: Mapping[int, Mapping[int, int]], capacities: Mapping[int, int]
) -> tuple[Servers, int]:
    """Choose which remaining cluster runs a frozen replica of each expert of the disconnected clusters.

    Only clusters with enough free memory are considered. The cluster with the newest saved weights is chosen. Ties go
    to the cluster with the fewest replicas in that layer.

    Args:
        steps: `steps[a][b]` is the training step of remaining cluster a's saved copy of cluster b's experts.
        capacities: how many replicas per layer fit on each remaining cluster.

    Returns:
        The chosen clusters as `{layer: {expert: cluster}}`, and the training step of the oldest weights to be loaded.
    """
    servers: dict[int, dict[int, int]] = {}
    used_steps = []
    for layer, experts in _lost_experts(placement, [*steps]).items():
        offers = {}
        for expert, owners in experts.items():
            newest = {
                cluster: max(known.get(owner, _NO_SOURCE) for owner in owners)
                for cluster, known in steps.items()
            }
            offers[expert] = {cluster: step for cluster, step in newest.items() if step != _NO_SOURCE}
            if not offers[expert]:
                raise NoReplicaError(
                    f"no remaining cluster has a backup or checkpoint of cluster {placement.clusters[owners[0]]} "
                    "from which to load all its experts (fabric.backup_bandwidth_fraction enables backups)"
                )
        servers[layer] = {}
        counts = dict.fromkeys(steps, 0)
        for expert, offer in sorted(offers.items(), key=lambda item: len(item[1])):
            fitting = [cluster for cluster in offer if counts[cluster] < capacities[cluster]]
            if not fitting:
                raise NoReplicaError(
                    f"frozen replicas of {len(experts)} lost experts per layer do not fit in the free device "
                    f"memory of cluster "
                    f"{join_names(placement.clusters[cluster] for cluster in offer)} "
                    "(replicas of unquantized experts are smallest with experts.replica_quantization=int4)"
                )
            *_, server = min((-offer[cluster], counts[cluster], cluster) for cluster in fitting)
            servers[layer][expert] = server
            counts[server] += 1
            used_steps.append(offer[server])
    return servers, min(used_steps, default=0)


def _lost_experts(placement: Placement, present: Sequence[int]) -> dict[int, dict[int, tuple[int, ...]]]:
    """Find the experts that none of the clusters in `present` holds.

    `result[layer][expert]` lists the absent clusters that own the expert.
    """
    return {
        layer: {
            expert: placement.holders(layer, expert)
            for expert, server in enumerate(placement.serving(layer, present[0], present=present))
            if server < 0
        }
        for layer in placement.layers
    }


class ReplicaFailover(ReplicaPolicy):
    """Handles the loss of a cluster whose experts process tokens for other clusters.

    The setting `experts.on_cluster_loss` selects the response: replace the missing experts with frozen replicas, mask
    them in the router, or wait for the cluster to return.
    """

    def __init__(
        self, config: FleetConfig, store: ReplicaStore, sources: ReplicaSources, report: Report
    ) -> None:
        self._config = config
        self._store = store
        self._sources = sources
        self._report = report
        self._fabric = store.fabric
        self._present: tuple[int, ...] = ()
        """The membership to which the replicas were last adapted; empty if they must be adapted again."""
        self._found: dict[int, Source] = {}
        self._loaded: tuple[Servers, dict[int, Source]] | None = None
        """The assignment and the sources of the replicas in memory."""
        self._count = self._calls = 0

    def after_step(self, step: int, *, is_last: bool = False) -> None:
        self._store.record_peak_memory()

    def admit(self, step: int, newcomers: Sequence[int]) -> None:
        self._present = ()  # a cluster may have restarted without ever being seen as absent

    def update(self, progress: Progress) -> None:
        fabric = self._fabric
        failures = 0
        self._calls += 1
        if self.problem and self._calls > _RETRY_CALLS:
            self._present = ()
        fabric.update_membership(progress.step)
        while fabric.present != self._present:
            self._present = fabric.present
            self._calls = 0
            self.problem = ""
            try:
                self._adapt(progress)
            except NoReplicaError as error:
                self.problem = str(error)
                self._drop()
            except _VoteFailedError:
                self._present = ()
                failures += 1
                if failures > self._config.fabric.max_retries:
                    raise FleetError(
                        f"the remaining clusters failed {failures} times to agree on which of them run frozen "
                        f"replicas of the lost experts "
                        f"(retry limit: fabric.max_retries): {fabric.failure_reason()}"
                    ) from None
            fabric.update_membership(progress.step)

    def _adapt(self, progress: Progress) -> None:
        experts = _lost_experts(self._store.placement, self._present)
        lost = sorted({owner for layer in experts.values() for owners in layer.values() for owner in owners})
        self._found = {cluster: source for cluster, source in self._found.items() if cluster in lost}
        if not lost:
            if self._count:
                self._drop()
                self._report(
                    REPLICAS, "all experts are back with their owners, and the frozen replicas are dropped"
                )
        elif self._config.experts.on_cluster_loss == "wait":
            raise NoReplicaError(
                "the setting 'experts.on_cluster_loss: wait' rules out replacing lost experts with frozen replicas"
            )
        elif self._config.experts.on_cluster_loss == "replicas":
            with self._fabric.busy(self._config.fabric.load_timeout_s, loading=True):
                for cluster in lost:
                    if cluster not in self._found and (source := self._sources.find(cluster, progress)):
                        self._found[cluster] = source
            self._serve(progress.step, lost)
        elif self._sources.is_pretrained:
            self._report(
                MASKED,
                f"warning: the pretrained experts of cluster {self._names(lost)} are masked "
                f"(experts.on_cluster_loss: mask); {MASKING_COST}",
            )

    def _serve(self, step: int, lost: Sequence[int]) -> None:
        found = [self._found[cluster].step if cluster in self._found else _NO_SOURCE for cluster in lost]
        capacity = self._store.capacity(2 if self._sources.loads_reference else 1)
        offers = self._all_gather(step, _Offer(capacity, found))
        steps = {
            cluster: dict(zip(lost, map(int, offer.steps), strict=True)) for cluster, offer in offers.items()
        }
        capacities = {cluster: offer.capacity for cluster, offer in offers.items()}
        failure = ""
        while True:  # each round excludes the clusters that failed to load in the previous one
            try:
                servers, oldest = assign_servers(self._store.placement, steps, capacities)
            except NoReplicaError as refusal:
                raise NoReplicaError(failure or str(refusal)) from None
            error = self._load(servers)
            results = self._all_gather(step, _Loaded(bool(error), min(oldest, self._store.oldest_step)))
            if not (failed := [cluster for cluster, result in results.items() if result.has_failed]):
                break
            failure = f"cluster {self._names(failed)} cannot load frozen replicas: {error or 'see its log'}"
            capacities |= dict.fromkeys(failed, 0)
        self._count = sum(map(len, servers.values()))
        oldest = min(result.oldest_step for result in results.values())  # a backup may lack some experts
        serving = sorted({server for layer in servers.values() for server in layer.values()})
        self._report(
            REPLICAS,
            f"the experts of cluster {self._names(lost)} are served by frozen replicas on {self._names(serving)}, "
            f"with {self._sources.describe(oldest)}",
        )

    def _load(self, servers: Servers) -> str:
        """Load the expert replicas that `servers` assigns to this cluster.

        Returns an empty string on success. Otherwise every rank returns the error message of the first rank that
        failed.
        """
        if self._loaded == (servers, self._found):
            return ""
        message = ""
        with self._fabric.busy(self._config.fabric.load_timeout_s, loading=True):
            try:
                self._store.allocate(servers)
                self._sources.load(self._found)
            except (ConfigError, OSError, torch.OutOfMemoryError) as error:
                message = str(error).partition("\n")[0]
            self._store.measure()
        if message := next(filter(None, self._fabric.cluster_gather(message)), ""):
            self._found = {}  # a source may have been deleted or damaged
        self._loaded = None if message else (servers, dict(self._found))
        return message

    def _drop(self) -> None:
        self._count = 0
        self._loaded = None
        self._store.allocate({})
        self._store.measure()

    def _all_gather[B](self, step: int, ballot: B) -> Mapping[int, B]:
        """Return each cluster's `ballot` by cluster index.

        The exchange uses the fleet's commit protocol, so that the clusters agree on whether it succeeded. Raises
        `_VoteFailedError` if the exchange fails, or if a cluster joins or leaves.
        """
        with self._fabric.commit_scope(step) as scope:
            vote = scope.vote(OK, ballot)
        if vote.outcome == FAILED or vote.present != self._present:
            raise _VoteFailedError
        return vote.ballots

    def _names(self, clusters: Sequence[int]) -> str:
        return join_names(self._fabric.names[cluster] for cluster in clusters)

    def scalars(self, step: int) -> dict[str, float]:
        return {FAILOVER_REPLICAS: self._count, **self._store.scalars(step)} if self._count else {}
