"""Puts one rank on the fabric: its lane, its gateway's membership, and the first meeting with the other clusters."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any

import torch.distributed as dist

from moe_fragment.coordination import FleetError
from moe_fragment.fabric.async_messages import Mailbox
from moe_fragment.fabric.byte_meter import ByteMeter
from moe_fragment.fabric.emulation import LinkEmulator
from moe_fragment.fabric.fabric import Fabric
from moe_fragment.fabric.lanes import Lane, LaneLayout
from moe_fragment.fabric.membership import Membership, join_fleet, new_life
from moe_fragment.fabric.rails import Rail
from moe_fragment.planning.cost_model.tcp_streams import streams_between
from moe_fragment.settings.fabric import FabricConfig
from moe_fragment.topology import Topology

_LOCAL_S = 1800.0
"""How much longer than for other clusters ranks of one cluster wait for each other."""


def connect(
    topology: Topology,
    config: FabricConfig,
    *,
    cluster: str,
    coordinator: str,
    facts: dict[str, Any],
    adopted: Sequence[str] = (),
    side: bool = False,
    copies: Callable[[Mailbox, Sequence[int]], None] | None = None,
    stages: int = 1,
    address: str = "",
) -> Fabric:
    """Join the fleet; collective over the fleet.

    The default `torch.distributed` group must exist and hold exactly the ranks of `cluster`.

    Args:
        topology: the fleet.
        config: time-outs and emulation.
        cluster: name of this rank's cluster.
        coordinator: its `host:port`, or the fleet's folder in a store, where the clusters meet without one.
        facts: what all clusters must agree on, by name; see `join_fleet`.
        adopted: see `join_fleet`; `Fabric.adopted` is what all know together.
        side: whether gateways also get a side rail, for trunk syncs that outlast steps.
        copies: on a cluster's first rank exchanges copies with other clusters; see `Fabric.exchange_copies`. All
            clusters have one, or none.
        stages: of the pipeline in every cluster, whose ranks are numbered stage by stage; 1 for none.
        address: of this machine, at which other clusters reach its gateways; empty for what the topology says.

    Raises:
        FleetError: the coordinator does not answer, a cluster does not appear, or clusters disagree.
        ValueError: the default group has another size than the topology says, or ranks or rails cannot be divided among
            the stages.
    """
    index = topology.index(cluster)
    size, rank = dist.get_world_size(), dist.get_rank()
    if size != topology.sizes[index]:
        raise ValueError(
            f"cluster {cluster} runs {size} ranks, but the topology gives it {topology.sizes[index]}"
        )
    rails = topology.num_rails
    if size % stages or rails % stages:
        raise ValueError(f"{size} ranks and {rails} rails cannot be divided among {stages} stages")
    patience = timedelta(seconds=config.join_timeout_s + config.load_timeout_s + _LOCAL_S)
    layout = LaneLayout.of(rank, size, rails, stages)
    lanes = LaneLayout.all(size, rails, stages)
    groups = [
        [dist.new_group(list(lane.members), timeout=patience, backend="gloo") for _ in range(2)]
        if size > rails
        else [None, None]
        for lane in lanes
    ]
    lane = Lane(layout, rank, *(groups[layout.rail] if len(layout.members) > 1 else [None]))
    control = dist.new_group(list(range(size)), timeout=patience, backend="gloo") if size > 1 else None

    fabric = Fabric(
        cluster=index,
        names=topology.names,
        lane=lane,
        control=control,
        meter=ByteMeter(),
        join_timeout_s=config.join_timeout_s,
        quorum_timeout_s=config.quorum_timeout_s,
        min_clusters=config.min_clusters,
        emulated=config.emulate,
        near=topology.near(cluster),
        gateways=tuple(lane.gateway for lane in lanes),
        stage=rank // (size // stages) if stages > 1 else None,
    )
    fabric.exchange_copies = copies if fabric.local_rank == 0 else None
    fabric.everyone(_join, fabric, topology, config, cluster, coordinator, facts, adopted, side, address)
    return fabric


def _join(
    fabric: Fabric,
    topology: Topology,
    config: FabricConfig,
    cluster: str,
    coordinator: str,
    facts: dict[str, Any],
    adopted: Sequence[str],
    side: bool,
    address: str,
) -> None:
    index = topology.index(cluster)
    membership: Membership | None = None

    def join(life: str) -> Membership:
        return Membership(
            config,
            coordinator,
            names=topology.names,
            index=index,
            rail=fabric.lane.layout.rail,
            rails=topology.num_rails,
            life=life,
            address=address or topology.address(index),
            streams=_streams(topology, config, cluster),
            side=side,
            copies=fabric.exchange_copies is not None,
            gone=fabric.lose,
            activity=fabric.activity,
        )

    error: Exception | None = None
    begin: tuple[str, ...] = ()
    known: tuple[str, ...] = ()
    life = new_life()
    if fabric.local_rank == 0:
        try:
            membership = join(life)
            least = config.min_clusters_to_start or 0
            begin, known = join_fleet(
                membership, cluster, topology.names, facts, config.join_timeout_s, least, adopted
            )
        except Exception as caught:
            error = caught
            if membership is not None:
                membership.leave()
                membership.close()
    late = membership is not None and (membership.is_late or cluster not in begin)
    shared, late, begin, known = fabric.share((life if error is None else None, late, begin, known))
    if error is not None:
        raise error
    if shared is None:
        raise FleetError("the first gateway of this cluster could not join the fleet")
    fabric.comes_late, fabric.adopted = late, known
    if not late:
        fabric.present = tuple(map(topology.index, begin))
    if not fabric.lane.is_gateway:
        return
    if membership is None:
        membership = join(shared)
    emulators: list[LinkEmulator | None] = [None, None]
    if config.emulate:
        key = membership.fleet
        emulators = [LinkEmulator(topology, index, key=key, seed=config.seed, side=at > 0) for at in (0, 1)]
    rails = [
        Rail(
            names=topology.names,
            meter=fabric.meter,
            timeout_s=timeout_s,
            patience_s=patience_s,
            emulator=emulator,
            activity=fabric.activity,
        )
        # What is to outlast steps may take as long as a start may.
        for emulator, timeout_s, patience_s in zip(
            emulators,
            (config.exchange_timeout_s, config.join_timeout_s),
            (config.quorum_timeout_s, config.join_timeout_s),
            strict=True,
        )
    ]
    fabric.attach(rails[0], membership, keep=tuple(emulators), side=rails[1] if side else None)


def _streams(topology: Topology, config: FabricConfig, cluster: str) -> list[int]:
    """Connections of a link to each cluster, by index; both its ends come to the same number."""
    if (
        config.streams or config.emulate or config.through
    ):  # emulated links hold messages back, whatever they take
        return [1 if config.through else config.streams or 1] * len(topology.names)
    return [
        1 if other == cluster else streams_between(topology, cluster, other, topology.num_rails)
        for other in topology.names
    ]
