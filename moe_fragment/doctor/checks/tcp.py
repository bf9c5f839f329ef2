"""Check the kernel's TCP settings that limit a long link. `python -m benchmarks.fabric.bursts` measures them."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from moe_fragment.doctor.context import CheckContext
from moe_fragment.doctor.finding import Finding, warning
from moe_fragment.doctor.registry import check
from moe_fragment.units import format_rate

SETTINGS = Path("/proc/sys/net/ipv4")
_INITIAL_WINDOW_BYTES = 10 * 1460
"""The congestion window of a new or idle connection (RFC 6928)."""
_MIN_RESTART_ROUND_TRIPS = 3
_MIN_RTT_S = 0.002
_PAYLOAD_SHARE = 0.7
"""The share of a socket's buffer that holds data in flight. One connection with 4 MiB moves 3.2 MB per round trip."""


class _Path(NamedTuple):
    """The connections from this host's cluster to another one."""

    peer: str
    rtt_s: float
    bytes_per_s: float
    connections: int

    @property
    def window_bytes(self) -> float:
        """The bytes that each connection must keep in flight to fill the link."""
        return self.bytes_per_s * self.rtt_s / self.connections


@check()
def tcp_restart(context: CheckContext) -> Iterator[Finding]:
    """Check that connections keep their congestion window while a step computes."""
    restarts = _read("tcp_slow_start_after_idle") == ["1"] and _read("tcp_congestion_control") != ["bbr"]
    slow_window_bytes = _INITIAL_WINDOW_BYTES * 2**_MIN_RESTART_ROUND_TRIPS
    paths = [path for path in _paths(context) if path.window_bytes > slow_window_bytes]
    if restarts and paths:
        yield warning(
            "after each pause of about 0.2 s, TCP needs several round trips to fill the link to cluster "
            f"{max(paths, key=lambda path: path.rtt_s).peer} again, and training sends in bursts",
            "sysctl -w net.ipv4.tcp_slow_start_after_idle=0",
        )


@check()
def tcp_buffers(context: CheckContext) -> Iterator[Finding]:
    """Check that the sockets' buffers can grow enough to fill the link with the most data in flight."""
    path = max(_paths(context), key=lambda path: path.window_bytes, default=None)
    for name in ("tcp_wmem", "tcp_rmem"):
        if path is None or len(sizes := _read(name)) != 3:
            continue
        share = _PAYLOAD_SHARE * int(sizes[2]) / path.window_bytes
        if share < 1:
            wanted_bytes = 1 << int(2 * path.window_bytes).bit_length()
            yield warning(
                f"net.ipv4.{name} limits the link to cluster {path.peer} to about "
                f"{format_rate(share * path.bytes_per_s)} of its {format_rate(path.bytes_per_s)}",
                f"sysctl -w net.ipv4.{name}='{sizes[0]} {sizes[1]} {wanted_bytes}', or raise fabric.streams",
            )


def _paths(context: CheckContext) -> Iterator[_Path]:
    """Yield the real links that leave this host's clusters, if they are long and their rate is known."""
    config = context.config
    topology = context.topology
    if config is None or topology is None or topology.is_local:
        return
    if config.fabric.emulate or config.object_store_path is not None:
        return
    from moe_fragment.planning.cost_model.tcp_streams import streams_between  # imports numpy

    here = [cluster.name for cluster in context.clusters]
    for link in topology.links:
        rtt_s = link.one_way_s + topology.link(link.target, link.source).one_way_s
        is_limited = rtt_s >= _MIN_RTT_S and link.bandwidth_bytes_per_s < float("inf")
        if link.source in here and link.target not in here and is_limited:
            rails = topology.num_rails
            streams = config.fabric.streams or streams_between(topology, link.source, link.target, rails)
            yield _Path(link.target, rtt_s, link.bandwidth_bytes_per_s, rails * streams)


def _read(name: str) -> list[str]:
    """Return the words of a setting, or none if this kernel or container hides it."""
    try:
        return (SETTINGS / name).read_text().split()
    except OSError:
        return []
