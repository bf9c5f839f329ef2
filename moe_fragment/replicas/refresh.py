"""Training without token traffic (`exchange: replicas`): every cluster has frozen replicas of all remote experts.

With a refresh interval of H steps, a cluster sends a different 1/H of its experts after each step, keeping the load
on the links even. An update is a quantized snapshot of the weights, not a difference. Errors therefore never add up,
and a lost update needs no repair. Receivers install a snapshot exactly ceil(H / 4) steps after it was taken, so results
do not depend on timing. Under asynchronous strategies they install it on arrival instead.

Waiting for a late snapshot cannot deadlock:

1. A cluster waits only for a step that it has itself completed, including that step's collectives.
2. The sender can therefore be blocked by this cluster only while the sender waits for the fleet to reconnect.
3. Before reconnecting, the sender closes the links that carry snapshots.
4. A closed link ends the wait for the snapshot, as do missed heartbeats and a time-out.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Sequence

from moe_fragment.checkpoint.progress import Progress
from moe_fragment.fabric import FleetError
from moe_fragment.launch.interruption import announce_interruption
from moe_fragment.launch.startup_phases import announce_phase
from moe_fragment.models.moe_layers import locate
from moe_fragment.observe.layout import FAILOVER_REPLICAS, REPLICAS
from moe_fragment.replicas.encoding import encode_finite, stack_snapshots
from moe_fragment.replicas.policy import ReplicaPolicy, Report
from moe_fragment.replicas.sources import ReplicaSources
from moe_fragment.replicas.store import ReplicaStore
from moe_fragment.replicas.transport import ReplicaChannel, Snapshot, redistribute
from moe_fragment.settings.fleet import FleetConfig
from moe_fragment.sync.protocol import SyncStrategy
from moe_fragment.sync.sharded_state import Shard, is_expert

_INSTALL_BYTES = 256 * 2**20
"""The maximum size of the snapshots that a gateway hands to the other ranks at once."""


class ReplicaRefresh(ReplicaPolicy):
    """Sends this cluster's expert weights to its peers, and updates its frozen replicas with the weights they send.

    Construction is collective over the cluster.
    """

    def __init__(
        self,
        config: FleetConfig,
        store: ReplicaStore,
        sources: ReplicaSources,
        report: Report,
        sync: SyncStrategy,
    ) -> None:
        fabric = store.fabric
        placement = store.placement
        self._config = config
        self._store = store
        self._sources = sources
        self._report = report
        self._shards = sync.layout.shards
        self._fabric = fabric
        self._placement = placement
        self._interval = config.replica_refresh_steps
        self._has_common_step = sync.has_common_step
        self._channel = ReplicaChannel(newest_only=not sync.has_common_step)
        fabric.on_replica_links = self._channel.connect
        everything = set(range(placement.num_experts))
        store.allocate(
            {
                layer: dict.fromkeys(sorted(everything.difference(held[fabric.cluster])), fabric.cluster)
                for layer, held in placement.layers.items()
            },
            complete=True,
        )
        self._positions = {layer: position for position, layer in enumerate(placement.layers)}
        owned = [shard for shard in self._shards.shards if is_expert(shard.name)]
        self._by_phase: dict[int, list[Shard]] = defaultdict(list)
        self._by_layer: dict[int, list[Shard]] = defaultdict(list)
        for shard in owned:
            self._by_phase[-self._index(shard.name) % self._interval].append(shard)
            self._by_layer[locate(shard.name)[0]].append(shard)
        self._encoder = self._ranks_of([shard.name for shard in owned if not shard.offset])
        """The rank that quantizes each owned parameter: the one that has its first element."""
        self._holder = self._ranks_of(store.names())
        """The rank that stores each replica."""

    def _ranks_of(self, names: list[str]) -> dict[str, int]:
        return {name: rank for rank, part in enumerate(self._fabric.cluster_gather(names)) for name in part}

    def _index(self, name: str) -> int:
        """Return the model-wide index of the expert that contains the parameter `name`.

        Experts are numbered consecutively, layer by layer.
        """
        layer, expert = locate(name)
        return self._positions[layer] * self._placement.num_experts + expert

    def start(self, progress: Progress, newcomers: Sequence[int]) -> None:
        fabric = self._fabric
        step = progress.step
        announce_phase("receiving the expert replicas")
        if not newcomers and self._has_common_step:  # otherwise a rendezvous has opened the links
            fabric.update_membership(step)
        self.admit(step, newcomers or fabric.present)
        with fabric.busy(self._config.fabric.load_timeout_s, loading=True):
            fabric.run_on_all_ranks(self._wait_for_initial_transfer)
            self._install(step)
            self._load_remaining(progress)
        self._channel.announce_ready(step)
        self.wait_until_ready(newcomers or fabric.present)

    def wait_until_ready(self, newcomers: Sequence[int]) -> None:
        self._fabric.run_on_all_ranks(
            self._channel.wait_until_ready, newcomers, self._config.fabric.load_timeout_s
        )

    def _wait_for_initial_transfer(self) -> None:
        fabric = self._fabric
        peers = [peer for peer in fabric.present if peer != fabric.cluster and fabric.is_gateway]
        if missing := self._channel.wait_for_initial_transfer(peers, self._config.fabric.join_timeout_s):
            announce_interruption(f"cluster {fabric.names[missing[0]]} stopped sending its experts")
            raise FleetError(
                f"the transfer of expert replicas from cluster {fabric.names[missing[0]]} was interrupted; restart "
                f"the receiving cluster, {fabric.names[fabric.cluster]}"
            )

    def _load_remaining(self, progress: Progress) -> None:
        """Load from disk the replica weights that no other cluster has sent.

        Non-trainable parameters are never sent. The experts of an absent cluster may also be missing.
        """
        fabric = self._fabric
        store = self._store
        found = {}
        unsent = [
            name
            for name in store.names()
            if name not in store.steps and name.partition("#")[0] in store.trainable
        ]
        holder_sets = {self._placement.holders(*locate(name)) for name in unsent}
        for holders in sorted(set().union(*fabric.cluster_gather(holder_sets))):
            names = " or ".join(fabric.names[holder] for holder in holders)
            for holder in holders:
                if holder not in found and (source := self._sources.find(holder, progress)):
                    found[holder] = source
            if not (steps := [found[holder].step for holder in holders if holder in found]):
                raise FleetError(
                    f"cluster {names} did not send its experts, and this cluster has no backup or checkpoint from "
                    f"which to load frozen replicas of them; make sure that {names} is running"
                )
            weights = self._sources.describe(max(steps))
            self._report(
                REPLICAS, f"cluster {names} did not send its experts; their frozen replicas have {weights}"
            )
        fabric.run_on_all_ranks(self._sources.load, found)
        self._sources.release()
        store.measure()

    def admit(self, step: int, newcomers: Sequence[int]) -> None:
        fabric = self._fabric
        store = self._store
        relayed = defaultdict(list)
        # One running cluster passes on its replicas of the experts whose owners are absent.
        if fabric.cluster == next((cluster for cluster in fabric.present if cluster not in newcomers), None):
            for name in store.names():
                if name.partition("#")[0] in store.trainable and self._publisher(name) is None:
                    relayed[locate(name)[0]].append(name)
        with fabric.busy(self._config.fabric.load_timeout_s):
            for layer in self._placement.layers if set(newcomers) - {fabric.cluster} else ():
                snapshots = self._snapshot(self._by_layer[layer], step)
                snapshots += [
                    Snapshot(name, min(step, store.steps[name]), store.read(name)) for name in relayed[layer]
                ]
                self._publish(step, snapshots, newcomers)
        self._channel.finish_initial_transfer(step, newcomers)

    def after_step(self, step: int, *, is_last: bool = False) -> None:
        fabric = self._fabric
        timeouts = self._config.fabric
        if not self._sources.trains_experts or is_last:
            return
        self._publish(step, self._snapshot(self._by_phase[step % self._interval], step), fabric.present)
        for peer in self._channel.broken:
            fabric.force_reconnect(peer, "its link for replica updates has closed")
        due = step - math.ceil(self._interval / 4)
        with fabric.busy(timeouts.join_timeout_s):
            if self._has_common_step and fabric.cluster in fabric.contributing:
                with fabric.clock.waiting():
                    self._channel.wait_for_step(due, fabric.contributing, timeouts.quorum_timeout_s)
            self._install(due)
        self._store.measure()

    def _publisher(self, name: str) -> int | None:
        """Return the cluster that sends the expert parameter `name` to the other clusters.

        The sender is one of the clusters that train this expert. Returns None if all of them are absent.
        """
        holders = self._fabric.filter_present(self._placement.holders(*locate(name)))
        return min(holders, key=self._fabric.catching_up.__contains__, default=None)

    def _snapshot(self, shards: Iterable[Shard], step: int) -> list[Snapshot]:
        """Encode the master weights of experts for sending to other clusters.

        `shards` are this rank's pieces of the weights to send. The pieces of each parameter are gathered on one rank,
        and each rank returns the parameters that it gathered. Collective over the cluster.
        """
        masters = self._shards.masters()
        local = (
            Snapshot(
                shard.name,
                step,
                masters[shard.flat].detach().narrow(0, shard.position, shard.size),
                shard.offset,
            )
            for shard in shards
            if self._publisher(shard.name) == self._fabric.cluster
        )
        pieces = defaultdict(list)
        for piece in sorted(
            redistribute(self._fabric, local, self._encoder.__getitem__), key=lambda item: item.offset
        ):
            pieces[piece.name].append(piece.data)
        return [Snapshot(name, step, data) for name, data in encode_finite(pieces, self._store.specs).items()]

    def _publish(self, step: int, snapshots: Iterable[Snapshot], peers: Sequence[int]) -> None:
        """Queue encoded expert weights on the gateways, for sending to the clusters in `peers`.

        A cluster does not receive the experts that it trains itself.
        """
        gateways = self._fabric.gateways
        by_peer = defaultdict(list)

        def gateway_of(name: str) -> int:  # the experts that are due in one step take different rails
            return gateways[sum(divmod(self._index(name), self._interval)) % len(gateways)]

        for snapshot in redistribute(self._fabric, snapshots, gateway_of):
            for peer in set(peers).difference(self._placement.holders(*locate(snapshot.name))):
                by_peer[peer].append(snapshot)
        self._channel.publish(step, by_peer)

    def _install(self, step: int) -> None:
        """Copy expert weights received from other clusters into the local replicas.

        Weights newer than `step` stay queued, unless training is asynchronous. Collective over the cluster.
        """
        is_done = False
        while not is_done:
            snapshots = self._channel.take(step if self._has_common_step else math.inf, _INSTALL_BYTES)
            received = redistribute(self._fabric, snapshots, self._holder.__getitem__)
            for steps, rows in stack_snapshots(received):
                self._store.write_many(steps, rows)
            is_done = bool(
                self._fabric.cluster_min(sum(item.data.nbytes for item in snapshots) < _INSTALL_BYTES)
            )

    def scalars(self, step: int) -> dict[str, float]:
        fabric = self._fabric
        scalars = self._store.scalars(step)
        if fabric.present != fabric.all_clusters:
            servers = (
                self._placement.serving(layer, fabric.cluster, present=fabric.present)
                for layer in self._positions
            )
            scalars[FAILOVER_REPLICAS] = sum(layer.count(-1) for layer in servers)
        return scalars

    def close(self) -> None:
        self._channel.close()
