"""Builds a rank's `Fabric`: creates its process groups, registers its gateway and joins the fleet."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from datetime import timedelta
from functools import partial
from typing import Any, cast

import torch.distributed as dist

from moe_fragment.coordination.errors import FleetTimeoutError
from moe_fragment.coordination.network import advertised_address
from moe_fragment.fabric.async_messages import Mailbox
from moe_fragment.fabric.byte_meter import ByteMeter
from moe_fragment.fabric.emulation import LinkEmulator
from moe_fragment.fabric.fabric import Fabric
from moe_fragment.fabric.lanes import Lane, LaneLayout
from moe_fragment.fabric.membership import Membership, join_fleet, new_attempt_id
from moe_fragment.fabric.rails import Rail
from moe_fragment.planning.cost_model.tcp_streams import streams_between
from moe_fragment.settings.fabric import FabricConfig
from moe_fragment.topology import Topology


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
    replicas: bool = False,
    stages: int = 1,
    address: str = "",
) -> Fabric:
    """Join the fleet and return this rank's `Fabric`. Collective over all ranks of all clusters.

    The default `torch.distributed` group must exist and contain exactly the ranks of `cluster`.

    Args:
        cluster: the name of this rank's cluster in `topology`.
        coordinator: the coordinator's `host:port`, or the fleet's folder in an object store.
        facts: JSON-serializable settings, by name. They are checked to be equal on all clusters.
        adopted: the names of failed clusters whose experts the survivors took over. The lists of all callers are
            merged into `Fabric.failed_over`.
        side: whether to open a second set of links for syncs that overlap with training steps.
        copies: a callback that receives the links for expert backups; see `Fabric.on_backup_links`. Either all
            clusters pass a callback or none does.
        replicas: whether to open links for updating read-only copies of other clusters' experts; see
            `Fabric.on_replica_links`.
        stages: the number of pipeline stages in each cluster. Ranks are numbered stage by stage.
        address: this machine's address as seen by other clusters. Defaults to the address in the topology.

    Raises:
        FleetError: the coordinator does not respond, a cluster does not join, or the clusters' `facts` differ.
        ValueError: the world size does not match the topology, or ranks or rails are not divisible by `stages`.
    """
    index = topology.index(cluster)
    size, rank = dist.get_world_size(), dist.get_rank()
    if size != topology.sizes[index]:
        raise ValueError(
            f"cluster {cluster} runs {size} ranks, but the topology gives it {topology.sizes[index]}"
        )
    rails = topology.num_rails
    if size % stages or rails % stages:
        raise ValueError(
            f"the cluster's {size} ranks and {rails} rails must both be divisible by its {stages} pipeline stages"
        )
    timeout = timedelta(seconds=config.process_group_timeout_s)
    layout = LaneLayout.of(rank, size, rails, stages)
    lanes = LaneLayout.all(size, rails, stages)
    groups = [
        [dist.new_group(list(lane.members), timeout=timeout, backend="gloo") for _ in range(2)]
        if size > rails
        else [None, None]
        for lane in lanes
    ]
    lane = Lane(layout, rank, *(groups[layout.rail] if len(layout.members) > 1 else [None]))
    control, background = (
        cast("dist.ProcessGroup", dist.new_group(list(range(size)), timeout=timeout, backend="gloo"))
        if size > 1 and needed
        else None
        for needed in (True, side)
    )

    fabric = Fabric(
        cluster=index,
        names=topology.names,
        lane=lane,
        control=control,
        background=background,
        meter=ByteMeter(),
        join_timeout_s=config.join_timeout_s,
        quorum_timeout_s=config.quorum_timeout_s,
        min_clusters=config.min_clusters,
        emulated=config.emulate,
        near=topology.near(cluster),
        gateways=tuple(lane.gateway for lane in lanes),
        stage=rank // (size // stages) if stages > 1 else None,
    )
    fabric.on_backup_links = copies if fabric.local_rank == 0 else None
    fabric.on_replica_links = Mailbox.close if replicas else None  # until the trainer takes them over
    fabric.run_on_all_ranks(
        _join, fabric, topology, config, cluster, coordinator, facts, adopted, side, address
    )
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

    def join(attempt: str) -> Membership:
        return Membership(
            config,
            coordinator,
            names=topology.names,
            index=index,
            rail=fabric.lane.layout.rail,
            rails=topology.num_rails,
            attempt=attempt,
            address=address or topology.address(index),
            port=topology.clusters[index].port,
            advertised_address=advertised_address(topology.clusters[index]),
            streams=_streams(topology, config, cluster),
            side=side,
            copies=fabric.on_backup_links is not None,
            replicas=fabric.on_replica_links is not None,
            on_lost=fabric.abort_links,
            activity=fabric.activity,
        )

    error: Exception | None = None
    starters: tuple[str, ...] = ()
    failed_over: tuple[str, ...] = ()
    attempt = new_attempt_id()
    if fabric.local_rank == 0:
        try:
            membership = join(attempt)
            starters, failed_over = _wait_for_arrivals(
                partial(join_fleet, membership.client, cluster, topology.names, facts, adopted=adopted),
                config,
            )
        except Exception as caught:
            error = caught
            if membership is not None:
                membership.leave()
                membership.close()
    late = membership is not None and (membership.client.is_late or cluster not in starters)
    shared, late, starters, failed_over = fabric.cluster_broadcast(
        (attempt if error is None else None, late, starters, failed_over)
    )
    if error is not None:
        raise error
    if shared is None:
        return  # `run_on_all_ranks` raises the error of rank 0
    fabric.is_late_joiner, fabric.failed_over = late, failed_over
    fabric.initial_members = starters
    if not late:
        fabric.present = tuple(map(topology.index, starters))
    if not fabric.lane.is_gateway:
        return
    if membership is None:
        membership = join(shared)
    emulators: list[LinkEmulator | None] = [None, None]
    if config.emulate:
        key = membership.client.fleet
        emulators = [LinkEmulator(topology, index, key=key, seed=config.seed, side=at > 0) for at in (0, 1)]
    make_rail = partial(Rail, names=topology.names, meter=fabric.meter, activity=fabric.activity)
    main_rail = make_rail(
        timeout_s=config.exchange_timeout_s, patience_s=config.quorum_timeout_s, emulator=emulators[0]
    )
    # Transfers on the side rail can span several steps, so they get the longer join timeout.
    side_rail = make_rail(timeout_s=config.join_timeout_s, emulator=emulators[1]) if side else None
    fabric.background_emulator = emulators[1]
    fabric.attach(main_rail, membership, keep=tuple(emulators), side=side_rail)


def _wait_for_arrivals[T](wait: Callable[[float, int], T], config: FabricConfig) -> T:
    """Call `wait(timeout_s, min_clusters)` with `fabric.start_timeout`, and if too few came, with the join timeout."""
    min_clusters = config.min_clusters_to_start or 0
    if config.start_timeout_s is not None:
        with contextlib.suppress(FleetTimeoutError):
            return wait(config.start_timeout_s, min_clusters)
    # A cluster that completes the minimum meanwhile starts the fleet when its own start timeout expires.
    return wait(config.join_timeout_s, min_clusters)


def _streams(topology: Topology, config: FabricConfig, cluster: str) -> list[int]:
    """Return the number of parallel TCP connections to each cluster. Both ends of a link compute the same number."""
    # The speed of an emulated link does not depend on its number of connections.
    if config.streams or config.emulate or config.object_store:
        return [1 if config.object_store else config.streams or 1] * len(topology.names)
    return [
        1 if other == cluster else streams_between(topology, cluster, other, topology.num_rails)
        for other in topology.names
    ]
