"""Builds the planner's fleet from a topology.

Measurements take precedence over the topology's values, which take precedence over the built-in tables of accelerators
and links.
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
from moe_fragment.planning.cost_model.host import GPU_HOST_SLOWDOWN
from moe_fragment.planning.cost_model.network import lossy_rate, stream_rate
from moe_fragment.planning.cost_model.network_efficiency import SITE_SHARES, across_rate, node_rate, site_rate
from moe_fragment.planning.cost_model.stack import SLOWDOWN
from moe_fragment.planning.cost_model.tcp_streams import streams_between
from moe_fragment.planning.fleet import Fleet, Path, Site
from moe_fragment.schema import ConfigError
from moe_fragment.topology import Cluster, Link, MeasuredCompute, MeasuredRate, Topology
from moe_fragment.topology.measurements import MeasuredDtype, MeasuredLink
from moe_fragment.units import format_duration, format_rate, format_size

PRODUCT_SHARE = 0.75
"""Fraction of the best measured matmul rate that well-tuned training sustains. Fitted with `compute.PASSES`."""

MATMUL_SHARE = 0.49
"""Fraction of the best matmul rate that a whole step reaches, used if memory bandwidth is unknown. Matches the
39 % MFU of Qwen2-57B-A14B on H100 (arXiv:2504.14960)."""

SHEET_SHARE = 0.8
"""Default ratio of the best matmul rate to the data sheet's: 794.5 of 989 TFLOP/s on an H100."""

LIMITED_BELOW = 0.95
"""A link below this fraction of its nominal bandwidth is reported as limited by latency or packet loss."""

HOST_SPEED = 4.0
"""Assumed host speed per rank in well-tuned frameworks, relative to the single thread that `launch` gives a rank."""

PROPORTIONS_ONLY_FLOPS = 1e12
"""Placeholder FLOP/s for a rank with a measured step time but no matmul rate. Component times are scaled to the
measurement, so they do not depend on this value."""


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
    tuned: bool = False,
) -> tuple[Fleet, tuple[str, ...]]:
    """Build a `Fleet` from a topology, and return it with notes on the origin of each figure.

    Args:
        dtype: the training dtype. Measurements in another dtype are ignored.
        streams: TCP connections per rail and peer. None uses the number that `launch` would open.
        backend: ignored; accepted for backward compatibility.
        emulated: whether the network between clusters is emulated in software. If True, TCP window limits and measured
            bandwidth and latency are ignored. Packet loss then limits a link's total rate, not each connection's rate.
        model: the model's name. Step times measured with another model are ignored.
        mfu: fixed MFU for unmeasured clusters. By default, `cost_model.compute` estimates their speed.
        own_accelerators: YAML file that extends or overrides the built-in table of accelerator specifications.
        own_links: YAML file that extends or overrides the built-in table of links between regions.
        tuned: predict a well-tuned framework such as Megatron instead of this package, and ignore checkpoint times.

    Raises:
        ConfigError: an accelerator is unknown or has no known speed in `dtype`, or an argument or file is invalid.
    """
    if dtype not in get_args(MeasuredDtype):
        raise ConfigError(f"dtype: expected one of {', '.join(get_args(MeasuredDtype))}, got {dtype!r}")
    if backend not in ("gloo", "nccl"):
        raise ConfigError(f"backend: expected gloo or nccl, got {backend!r}")
    if streams is not None and (isinstance(streams, bool) or not isinstance(streams, int) or streams < 1):
        raise ConfigError(f"streams: expected a positive integer, got {streams!r}")
    if mfu is not None and not 0 < mfu <= 1:
        raise ConfigError(f"mfu: expected more than 0 and at most 1, got {mfu!r}")
    notes: list[str] = []
    rows = accelerators(own_accelerators)
    sites = tuple(
        _site(cluster, f"clusters[{index}]", rows, dtype, model, mfu, notes, tuned=tuned)
        for index, cluster in enumerate(topology.clusters)
    )
    region_rows, free = links(own_links), list[str]()
    rail_counts = {min(topology.rails or size, size) for size in topology.sizes}
    by_rails: dict[int, dict[tuple[int, int], Path]] = {rails: {} for rails in rail_counts}
    for link in topology.links:
        ends = topology.index(link.source), topology.index(link.target)
        source, target = (topology.clusters[end] for end in ends)
        usd_per_gb = _usd_per_gb(link, source, target, region_rows, notes)
        if usd_per_gb is None:
            free.append(f"{link.source} to {link.target}")
        back = topology.link(link.target, link.source)
        for rails, paths in by_rails.items():
            per_rail = streams or streams_between(topology, link.source, link.target, rails)
            rail_rate = _path(link, back, usd_per_gb or 0.0, source, per_rail, emulated).bytes_per_s
            path = _path(link, back, usd_per_gb or 0.0, source, per_rail * rails, emulated)
            paths[ends] = replace(path, rail_bytes_per_s=rail_rate)
        path = by_rails[topology.num_rails][ends]
        notes.append(f"{link.source} to {link.target}: {format_rate(path.bytes_per_s)} ({path.source})")
        if link.measured is not None and (delays := _measured_delays(link.measured, emulated)):
            notes.append(f"{link.source} to {link.target}: {delays} (measured {link.measured.as_of})")
    if free:
        notes.append(f"traffic is assumed to be free, because no price is known: {', '.join(free)}")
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
    """Return the clusters that cannot compute in `dtype`, mapped to the names of their accelerators."""
    rows, lacking = accelerators(own_accelerators), {}
    for cluster in topology.clusters:
        with contextlib.suppress(ValueError):
            name = find_accelerator(rows, cluster.accelerator)
            if dtype in rows[name].lacks:
                lacking[cluster.name] = name
    return lacking


def _site(
    cluster: Cluster,
    field: str,
    rows: Mapping[str, Accelerator],
    dtype: MeasuredDtype,
    model: str | None,
    mfu: float | None,
    notes: list[str],
    *,
    tuned: bool,
) -> Site:
    measured = _usable_measurement(cluster, dtype, notes)
    name, row = _accelerator(cluster, field, rows, measured, notes)
    if row is not None and dtype in row.lacks:
        raise ConfigError(
            f"{field}.accelerator: the {name} in cluster '{cluster.name}' has no {dtype} arithmetic; use another "
            "dtype or accelerator"
        )
    step_s = _step_s_per_token(cluster, measured, model, notes)
    flops, source, vector = _flops(cluster, field, name, row, measured, dtype, mfu, step_s)
    gain = row.fp8_gain if row is not None and vector < math.inf else None
    if step_s is not None and measured is not None:
        notes.append(f"{cluster.name}: {step_s:.3g} s per token and rank (measured {measured.as_of})")
    else:
        notes.append(f"{cluster.name}: {flops / 1e12:.3g} TFLOP/s per rank in {dtype} ({source})")
    uses_mfu = mfu is not None and (measured is None or measured.matmul_tflops is None)
    slowdown = 1.0 if tuned or uses_mfu or step_s is not None or name == "cpu" else SLOWDOWN
    if slowdown > 1:
        notes.append(f"{cluster.name}: compute is assumed {slowdown:g} times slower than in tuned frameworks")
    memory = cluster.memory_bytes or (row.memory if row else math.inf)
    if memory == math.inf:
        notes.append(f"{cluster.name}: memory is assumed to be unlimited, because its size is not known")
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
        fp64_flops=_fp64_flops(row),
        vector_bytes_per_s=vector,
        memory_bytes=memory,
        memory_bytes_per_s=row.memory_bandwidth if row and row.memory_bandwidth else math.inf,
        host_memory_bytes=cluster.host_memory_bytes,
        lacks=row.lacks if row else (),
        is_launched=row is None or row.is_launched,
        host_speed=HOST_SPEED if tuned and name != "cpu" else 1.0,
        slowdown=slowdown,
        host_slowdown=0.0 if tuned or uses_mfu or name == "cpu" else GPU_HOST_SLOWDOWN,
        chunks_logits=not tuned,
        fuses_experts=not tuned,
        reduces_to_owners=not tuned,
        blocks_on_checkpoints=not tuned,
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


def _fp64_flops(row: Accelerator | None) -> float:
    if row is None or row.fp64_tflops is None:
        return math.inf
    return PRODUCT_SHARE * SHEET_SHARE * row.fp64_tflops * 1e12


def _usable_measurement(cluster: Cluster, dtype: MeasuredDtype, notes: list[str]) -> MeasuredCompute | None:
    measured = cluster.measured
    if measured is not None and measured.dtype not in (None, dtype):
        notes.append(f"{cluster.name}: ignoring the {measured.dtype} measurement, as the job uses {dtype}")
        return None
    return measured


def _accelerator(
    cluster: Cluster,
    field: str,
    rows: Mapping[str, Accelerator],
    measured: MeasuredCompute | None,
    notes: list[str],
) -> tuple[str, Accelerator | None]:
    """Return the name and specifications of a cluster's accelerator from the table `rows`.

    If the device is not in the table, the specifications are None. The device's speed must then be given in `measured`,
    or `ConfigError` is raised.
    """
    if cluster.accelerator == "cpu":
        if measured is None:
            raise ConfigError(
                f"{field}.measured: the speed of CPU cluster '{cluster.name}' is unknown; run `moe-fragment "
                "profile`, or set matmul_tflops or step_s_per_token under `measured` in the topology"
            )
        return cluster.accelerator, None
    try:
        name = find_accelerator(rows, cluster.accelerator)
    except ValueError as error:
        if measured is None:
            raise ConfigError(
                f"{field}.accelerator: {error} (for an unlisted accelerator, set the cluster's "
                "measured.matmul_tflops and memory in the topology)"
            ) from None
        notes.append(f"{cluster.name}: {error}; using only its measurements")
        return cluster.accelerator, None
    if name != cluster.accelerator:
        notes.append(f"{cluster.name}: {cluster.accelerator!r} is assumed to be {name}")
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
    """Estimate the compute speed of one rank of `cluster`.

    The benchmark results in `measured` take precedence over the accelerator's specifications in `row`.

    Return the sustained FLOP/s, a description of that figure's source, and the memory bandwidth in bytes/s. If the
    FLOP/s figure already includes memory-bound operations, the bandwidth is infinite to avoid counting them twice.
    """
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
        f"{field}.measured: the {dtype} speed of '{name}' is unknown; set matmul_tflops for cluster "
        f"'{cluster.name}' under `measured` in the topology, or run `moe-fragment profile`"
    )


def _local_rate(cluster: Cluster, per_node: int, notes: list[str]) -> float:
    """Return the bandwidth per rank between the nodes of a cluster, in bytes/s."""
    rate = cluster.bandwidth_bytes_per_s
    if rate is None:
        if cluster.size > per_node:
            notes.append(f"{cluster.name}: inter-node bandwidth is not given and is assumed to be unlimited")
        return math.inf
    if cluster.network is None:
        return rate
    notes.append(f"{cluster.name}: {SITE_SHARES[cluster.network]:.0%} of bandwidth ({cluster.network})")
    return site_rate(rate, cluster.network)


def _node_rate(cluster: Cluster, row: Accelerator | None, local_bytes_per_s: float) -> float:
    """Return the bandwidth per rank inside a node, in bytes/s."""
    if cluster.node_bytes_per_s is not None:
        return cluster.node_bytes_per_s
    nominal = (row.node_all_to_all or row.node_peer_to_peer) if row else None
    return local_bytes_per_s if nominal is None else node_rate(nominal)


def _usd_per_gb(
    link: Link, source: Cluster, target: Cluster, rows: Mapping[str, RegionLink], notes: list[str]
) -> float | None:
    """Return the link's egress price per 10^9 bytes, or None if it is unknown."""
    if link.usd_per_gb is not None:
        return link.usd_per_gb
    if source.region is None or target.region is None:
        return None
    path = find_path(rows, source.region, target.region)
    if path is None or path.usd_per_gb is None:
        return None
    notes.append(
        f"{link.source} to {link.target}: {path.usd_per_gb:g} USD per GB (catalogue {path.name}, {path.row.as_of})"
    )
    return path.usd_per_gb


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
            nominal = across_rate(nominal, link.network)
        windows = stream_rate(rtt_s, streams, nominal)
        rate = min(windows, streams * lossy_rate(link.loss, rtt_s))
        source = f"topology, {_format_streams(streams)}"
        if rate < LIMITED_BELOW * nominal:
            source += ", limited by loss" if rate < windows else ", limited by the round trip"
    if not emulated and cluster.egress_bytes_per_s is not None and cluster.egress_bytes_per_s < rate:
        rate, source = cluster.egress_bytes_per_s, f"egress of {cluster.name}"
    return Path(
        bytes_per_s=rate,
        nominal_bytes_per_s=link.bandwidth_bytes_per_s,
        one_way_s=one_way_s,
        jitter_s=jitter_s,
        message_s=(measured.message_s or 0.0) if measured is not None else 0.0,
        usd_per_gb=usd_per_gb,
        source=source,
    )


def _measured_delays(measured: MeasuredLink, emulated: bool) -> str:
    """Format a link's measured round-trip time, jitter and per-message overhead for the plan's notes."""
    known = {
        "round trip": None if emulated else measured.rtt_s,
        "jitter": None if emulated else measured.jitter_s,
        "each message": measured.message_s,
    }
    return ", ".join(
        f"{label} {format_duration(value)}" for label, value in known.items() if value is not None
    )


def _nearest(rates: tuple[MeasuredRate, ...], streams: int) -> MeasuredRate:
    """Pick the bandwidth measurement whose number of TCP connections is nearest to `streams` on a log scale.

    Ties go to fewer connections, then to larger messages.
    """

    def distance(rate: MeasuredRate) -> tuple[float, int, int]:
        return max(rate.streams / streams, streams / rate.streams), rate.streams, -rate.size_bytes

    return min(rates, key=distance)


def _format_streams(streams: int) -> str:
    return "1 stream" if streams == 1 else f"{streams} streams"
