"""The planner's fleet from a topology: figures that were measured, else the topology's, else a catalogue's.

``fleet_of`` also says in words which figure came from where, because a plan is as good as what went into it.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path as File
from typing import Literal, get_args

from moe_fragment.planning.catalogue import Accelerator, accelerators, find_accelerator, links
from moe_fragment.planning.catalogue.links import RegionLink, find_path
from moe_fragment.planning.cost_model import network_efficiency as tiers
from moe_fragment.planning.cost_model.network import lossy_rate, stream_rate
from moe_fragment.planning.cost_model.tcp_streams import streams_between
from moe_fragment.planning.fleet import Fleet, Path, Site
from moe_fragment.schema import ConfigError
from moe_fragment.topology import Cluster, Link, MeasuredCompute, MeasuredRate, Topology
from moe_fragment.topology.measurements import MeasuredDtype, MeasuredLink
from moe_fragment.units import format_duration, format_rate, format_size

PRODUCT_SHARE = 0.75
"""Share of the best matmul rate that the matrix products of a well-tuned training reach. Fitted with
`compute.PASSES`."""

MATMUL_SHARE = 0.49
"""Share of the best matmul rate that a whole training step reaches, for devices whose memory bandwidth is not known:
39 % of an H100's data sheet, as a fine-grained mixture of experts did (Qwen2-57B-A14B, arXiv:2504.14960)."""

SHEET_SHARE = 0.8
"""The best matmul rate over the data sheet's, where nobody measured it: 794.5 of 989 TFLOP/s on an H100."""

LIMITED_BELOW = 0.95
"""Share of its bandwidth below which a link is said to be limited by something."""

HOST_SPEED = 4.0
"""Speed of the host beside an accelerator, whose ranks have eight cores or more, over one thread that computes for a
rank: an assumption."""

PROPORTIONS_ONLY_FLOPS = 1e12
"""FLOP/s assumed of a rank whose step was measured and whose matmul rate was not: parts of a step are scaled to what
was measured, so that only their proportions matter, which do not depend on this."""


def fleet_of(
    topology: Topology,
    *,
    dtype: MeasuredDtype,
    streams: int | None = 1,
    backend: Literal["gloo", "nccl"] = "gloo",
    emulated: bool = False,
    model: str | None = None,
    mfu: float | None = None,
    own_accelerators: str | File | None = None,
    own_links: str | File | None = None,
) -> tuple[Fleet, tuple[str, ...]]:
    """The fleet, and a note per figure on where it is from.

    Args:
        topology: clusters and links; one cluster is a fleet too.
        dtype: number format that is trained in; measurements in another are not used.
        streams: TCP connections that each rail opens to each cluster; None for as many as `launch` opens by itself.
            Rails share the path.
        backend: has no effect any more; accepted for programs that give it.
        emulated: the fabric emulates the links on one machine, exactly as the topology has them: no TCP windows, no
            measured rates and delays; loss limits all flows together.
        model: what the job's model is called; steps measured with a model of another name are not used.
        mfu: model FLOP/s over the data sheet's that clusters without a measurement reach, whatever the model; by
            default they compute as a well-tuned peer does (`compute.py`).
        own_accelerators: file with rows of one's own, which win.
        own_links: likewise.

    Raises:
        ConfigError: an accelerator that is unknown or has no arithmetic in ``dtype``, or whose rate nobody knows; an
            argument out of range; a file that cannot be used.
    """
    if dtype not in get_args(MeasuredDtype):
        raise ConfigError(f"dtype: expected one of {', '.join(get_args(MeasuredDtype))}, got {dtype!r}")
    if backend not in ("gloo", "nccl"):
        raise ConfigError(f"backend: expected gloo or nccl, got {backend!r}")
    if streams is not None and (isinstance(streams, bool) or not isinstance(streams, int) or streams < 1):
        raise ConfigError(f"streams: expected a whole number of at least 1, got {streams!r}")
    if mfu is not None and not 0 < mfu <= 1:
        raise ConfigError(f"mfu: expected more than 0 and at most 1, got {mfu!r}")
    notes: list[str] = []
    rows = accelerators(own_accelerators)
    sites = tuple(
        _site(cluster, f"clusters[{index}]", rows, dtype, model, mfu, notes)
        for index, cluster in enumerate(topology.clusters)
    )
    region_rows, free = links(own_links), list[str]()
    numbers = {min(topology.rails or size, size) for size in topology.sizes}
    by_rails: dict[int, dict[tuple[int, int], Path]] = {number: {} for number in numbers}
    for link in topology.links:
        ends = topology.index(link.source), topology.index(link.target)
        source, target = (topology.clusters[end] for end in ends)
        usd_per_gb = _usd_per_gb(link, source, target, region_rows, notes)
        if usd_per_gb is None:
            free.append(f"{link.source} to {link.target}")
        back = topology.link(link.target, link.source)
        for number, paths in by_rails.items():
            each = streams or streams_between(topology, link.source, link.target, number)
            alone = _path(link, back, usd_per_gb or 0.0, source, each, emulated).bytes_per_s
            path = _path(link, back, usd_per_gb or 0.0, source, each * number, emulated)
            paths[ends] = replace(path, rail_bytes_per_s=alone)
        path = by_rails[topology.num_rails][ends]
        notes.append(f"{link.source} to {link.target}: {format_rate(path.bytes_per_s)} ({path.source})")
        if link.measured is not None and (delays := _measured_delays(link.measured, emulated)):
            notes.append(f"{link.source} to {link.target}: {delays} (measured {link.measured.as_of})")
    if free:
        notes.append(f"traffic is taken to be free, because no price is known: {', '.join(free)}")
    fleet = Fleet(
        sites=sites,
        paths=by_rails[topology.num_rails],
        rails=topology.num_rails,
        by_rails=by_rails,
    )
    return fleet, tuple(notes)


def clusters_lacking_dtype(
    topology: Topology, dtype: MeasuredDtype, own_accelerators: str | File | None = None
) -> dict[str, str]:
    """Clusters whose accelerators cannot compute in ``dtype``, which `fleet_of` refuses, and their accelerators."""
    rows, found = accelerators(own_accelerators), {}
    for cluster in topology.clusters:
        with contextlib.suppress(ValueError):
            name = find_accelerator(rows, cluster.accelerator)
            if dtype in rows[name].lacks:
                found[cluster.name] = name
    return found


def _site(
    cluster: Cluster,
    field: str,
    rows: Mapping[str, Accelerator],
    dtype: MeasuredDtype,
    model: str | None,
    mfu: float | None,
    notes: list[str],
) -> Site:
    measured = _usable_measurement(cluster, dtype, notes)
    name, row = _accelerator(cluster, field, rows, measured, notes)
    if row is not None and dtype in row.lacks:
        raise ConfigError(
            f"{field}.accelerator: {name} of cluster '{cluster.name}' has no {dtype} arithmetic, "
            f"expected another dtype for the job or another accelerator"
        )
    step_s = _step_s_per_token(cluster, measured, model, notes)
    flops, source, vector = _flops(cluster, field, name, row, measured, dtype, mfu, step_s)
    gain = row.fp8_gain if row is not None and vector < math.inf else None
    if step_s is not None and measured is not None:
        notes.append(f"{cluster.name}: {step_s:.3g} s per token and rank (measured {measured.as_of})")
    else:
        notes.append(f"{cluster.name}: {flops / 1e12:.3g} TFLOP/s per rank in {dtype} ({source})")
    memory = cluster.memory_bytes or (row.memory if row else math.inf)
    if memory == math.inf:
        notes.append(f"{cluster.name}: memory is taken to be unlimited, because its size is not known")
    usd_per_hour = cluster.usd_per_hour
    if usd_per_hour is None and row is not None and row.usd_per_hour is not None:
        usd_per_hour = row.usd_per_hour[0]
        notes.append(
            f"{cluster.name}: {usd_per_hour:g} USD per rank and hour (catalogue {row.as_of}, lowest)"
        )
    per_node = cluster.ranks_per_node or cluster.ranks_per_host
    local = _local_rate(cluster, per_node, notes)
    return Site(
        name=cluster.name,
        ranks=cluster.size,
        accelerator=name,
        flops=flops,
        flops_source=source,
        fp8_flops=gain and gain * flops,
        vector_bytes_per_s=vector,
        memory_bytes=memory,
        memory_bytes_per_s=row.memory_bandwidth if row and row.memory_bandwidth else math.inf,
        host_memory_bytes=cluster.host_memory_bytes,
        lacks=row.lacks if row else (),
        is_launched=row is None or row.is_launched,
        host_speed=1.0 if name == "cpu" else HOST_SPEED,
        ranks_per_node=per_node,
        node_bytes_per_s=_node_rate(cluster, row, local),
        local_bytes_per_s=local,
        local_one_way_s=cluster.one_way_s or 0.0,
        egress_bytes_per_s=math.inf if cluster.egress_bytes_per_s is None else cluster.egress_bytes_per_s,
        usd_per_hour=usd_per_hour,
        interruptions_per_hour=cluster.interruptions_per_hour or 0.0,
        recovery_s=Site.recovery_s if cluster.recovery_s is None else cluster.recovery_s,
        step_s_per_token=step_s,
        step_recomputed=measured.step_recomputed if measured else None,
    )


def _usable_measurement(cluster: Cluster, dtype: MeasuredDtype, notes: list[str]) -> MeasuredCompute | None:
    measured = cluster.measured
    if measured is not None and measured.dtype not in (None, dtype):
        notes.append(f"{cluster.name}: measured in {measured.dtype}, which says nothing about {dtype}")
        return None
    return measured


def _accelerator(
    cluster: Cluster,
    field: str,
    rows: Mapping[str, Accelerator],
    measured: MeasuredCompute | None,
    notes: list[str],
) -> tuple[str, Accelerator | None]:
    """Name and row of the catalogue; a device that it lacks needs a measurement."""
    if cluster.accelerator == "cpu":
        if measured is None:
            raise ConfigError(
                f"{field}.measured: expected matmul_tflops or step_s_per_token for cluster '{cluster.name}', "
                f"because nothing is known about 'cpu'"
            )
        return cluster.accelerator, None
    try:
        name = find_accelerator(rows, cluster.accelerator)
    except ValueError as error:
        if measured is None:
            raise ConfigError(
                f"{field}.accelerator: {error} (or measured.matmul_tflops and memory)"
            ) from None
        notes.append(f"{cluster.name}: {error}; only what was measured is used")
        return cluster.accelerator, None
    if name != cluster.accelerator:
        notes.append(f"{cluster.name}: {cluster.accelerator!r} is taken to be {name}")
    return name, rows[name]


def _step_s_per_token(
    cluster: Cluster, measured: MeasuredCompute | None, model: str | None, notes: list[str]
) -> float | None:
    if measured is None or measured.step_s_per_token is None:
        return None
    other = measured.step_model
    if other is not None and model is not None and other.casefold() != model.casefold():
        notes.append(f"{cluster.name}: steps were measured with {other}, not with {model}")
        return None
    return measured.step_s_per_token


def _flops(
    cluster: Cluster,
    field: str,
    name: str,
    row: Accelerator | None,
    measured: MeasuredCompute | None,
    dtype: MeasuredDtype,
    mfu: float | None,
    step_s: float | None,
) -> tuple[float, str, float]:
    """`Site.flops`, where they are from, and `Site.vector_bytes_per_s`."""
    vector = row.memory_bandwidth if row is not None and row.memory_bandwidth else math.inf
    share, where = (PRODUCT_SHARE, " in matrix products") if vector < math.inf else (MATMUL_SHARE, "")
    if measured is not None and measured.matmul_tflops is not None:
        source = f"measured {measured.as_of}, {share:.0%} of its matmul{where}"
        return share * measured.matmul_tflops * 1e12, source, vector
    if row is not None and dtype != "fp32":
        if mfu is not None:
            return mfu * row.dense_flops(dtype), f"catalogue {name}, {mfu:.0%} of its data sheet", math.inf
        if (matmul := row.matmul_flops(dtype)) is not None:
            return share * matmul, f"catalogue {name}, {share:.0%} of its best matmul{where}", vector
        share *= SHEET_SHARE
        return (
            share * row.dense_flops(dtype),
            f"catalogue {name}, {share:.0%} of its data sheet{where}",
            vector,
        )
    if measured is not None and step_s is not None:
        return PROPORTIONS_ONLY_FLOPS, f"not known; steps were measured {measured.as_of}", math.inf
    raise ConfigError(
        f"{field}.measured: expected matmul_tflops in {dtype} for cluster '{cluster.name}', because no {dtype} "
        f"rate of '{name}' is known"
    )


def _local_rate(cluster: Cluster, per_node: int, notes: list[str]) -> float:
    """Each rank to other machines of its cluster, bytes per second."""
    rate = cluster.bandwidth_bytes_per_s
    if rate is None:
        if cluster.size > per_node:
            notes.append(f"{cluster.name}: its own network is taken to be unlimited, bandwidth is not given")
        return math.inf
    if cluster.network is None:
        return rate
    notes.append(f"{cluster.name}: {tiers.SITE_SHARES[cluster.network]:.0%} of bandwidth ({cluster.network})")
    return tiers.site_rate(rate, cluster.network)


def _node_rate(cluster: Cluster, row: Accelerator | None, local_bytes_per_s: float) -> float:
    """Each rank to the others of its machine, bytes per second."""
    if cluster.node_bytes_per_s is not None:
        return cluster.node_bytes_per_s
    nominal = (row.node_all_to_all or row.node_peer_to_peer) if row else None
    return local_bytes_per_s if nominal is None else tiers.node_rate(nominal)


def _usd_per_gb(
    link: Link, source: Cluster, target: Cluster, rows: Mapping[str, RegionLink], notes: list[str]
) -> float | None:
    """Price of 10^9 bytes, None if nobody knows."""
    if link.usd_per_gb is not None:
        return link.usd_per_gb
    if source.region is None or target.region is None:
        return None
    found = find_path(rows, source.region, target.region)
    if found is None or found.usd_per_gb is None:
        return None
    notes.append(
        f"{link.source} to {link.target}: {found.usd_per_gb:g} USD per GB (catalogue {found.name}, {found.row.as_of})"
    )
    return found.usd_per_gb


def _path(link: Link, back: Link, usd_per_gb: float, cluster: Cluster, streams: int, emulated: bool) -> Path:
    measured = link.measured
    one_way_s, jitter_s, rtt_s = link.one_way_s, link.jitter_s, link.one_way_s + back.one_way_s
    if measured is not None and not emulated:
        if measured.rtt_s is not None:
            rtt_s, one_way_s = measured.rtt_s, measured.rtt_s / 2
        jitter_s = jitter_s if measured.jitter_s is None else measured.jitter_s
    if emulated:
        rate, source = min(link.bandwidth_bytes_per_s, lossy_rate(link.loss, rtt_s)), "emulated"
    elif measured is not None and measured.bandwidth:
        best = _nearest(measured.bandwidth, streams)
        rate = best.bytes_per_s
        source = (
            f"measured {measured.as_of}, {format_size(best.size_bytes)} on {_format_streams(best.streams)}"
        )
    else:
        nominal = link.bandwidth_bytes_per_s
        if link.network is not None:
            nominal = tiers.across_rate(nominal, link.network)
        windows = stream_rate(rtt_s, streams, nominal)
        rate = min(windows, streams * lossy_rate(link.loss, rtt_s))
        source = f"topology, {_format_streams(streams)}"
        if rate < LIMITED_BELOW * nominal:
            source += ", limited by loss" if rate < windows else ", limited by the round trip"
    if not emulated and cluster.egress_bytes_per_s is not None and cluster.egress_bytes_per_s < rate:
        rate, source = cluster.egress_bytes_per_s, f"egress of {cluster.name}"
    return Path(
        bytes_per_s=rate,
        one_way_s=one_way_s,
        jitter_s=jitter_s,
        message_s=(measured.message_s or 0.0) if measured is not None else 0.0,
        usd_per_gb=usd_per_gb,
        source=source,
    )


def _measured_delays(measured: MeasuredLink, emulated: bool) -> str:
    """The measured delays that `_path` takes, in words."""
    known = {
        "round trip": None if emulated else measured.rtt_s,
        "jitter": None if emulated else measured.jitter_s,
        "each message": measured.message_s,
    }
    return ", ".join(f"{what} {format_duration(value)}" for what, value in known.items() if value is not None)


def _nearest(rates: tuple[MeasuredRate, ...], streams: int) -> MeasuredRate:
    """The rate with the number of streams nearest in proportion (fewer, if two are), at the largest size."""

    def distance(rate: MeasuredRate) -> tuple[float, int, int]:
        return max(rate.streams / streams, streams / rate.streams), rate.streams, -rate.size_bytes

    return min(rates, key=distance)


def _format_streams(streams: int) -> str:
    return "1 stream" if streams == 1 else f"{streams} streams"
