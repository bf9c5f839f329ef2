"""Estimates TCP throughput between two hosts when there is no competing traffic.

The estimates account for header overhead, window limits, slow start and packet loss.

The TCP window sizes in this module are fitted to published measurements. Real windows depend on the operating system;
values from 0.9 to 3.1 MB per stream have been measured.
"""

from __future__ import annotations

import math

WIRE_OVERHEAD = 1.0077
"""Wire bytes per payload byte. Fitted on NCCL, 64 MiB, 1 Gbit/s, no delay (0.541 s; tc_cluster_setting, p2p.md).
The headers of 9001-byte frames alone would give 1.006."""

WINDOW_BYTES = 2.7e6
"""Mean bytes in flight per TCP stream. Fitted on one US-EU stream at 103.1 ms RTT (0.21 Gbit/s;
hivemind-multi-cloud, arXiv:2306.03163)."""

FULL_WINDOW_BYTES = 3.0e6
"""Bytes in flight per TCP stream after slow start. Fitted on the same measurement as `WINDOW_BYTES`."""

RAMP_S = 0.94
"""Round-trip time at which slow start halves the throughput of a ten-second transfer. Fitted on 80 US-EU streams
at 103.1 ms RTT (6.22 of 6.9 Gbit/s)."""

SEGMENT_BYTES = 1460
"""Payload of a TCP segment in an Ethernet frame of 1500 bytes."""

GLOO_CEILING_BYTES_PER_S = 5e9 / 8
"""Maximum throughput of gloo's single thread and stream. Fitted on 64 MiB over unshaped 10 Gbit/s (0.107 s)."""


def stream_rate(rtt_s: float, streams: int, nic_bytes_per_s: float) -> float:
    """Return the payload bytes/s of parallel TCP streams without packet loss.

    Each stream moves one window per round trip (RFC 7323, section 1.1), and slow start reduces the total:
    `min(streams * FULL_WINDOW_BYTES / rtt, nic) / (1 + rtt / RAMP_S)`.
    """
    windows = streams * FULL_WINDOW_BYTES / rtt_s if rtt_s else math.inf
    return min(windows, nic_bytes_per_s) / (1 + rtt_s / RAMP_S)


def lossy_rate(loss: float, rtt_s: float) -> float:
    """Return the maximum bytes/s of one TCP stream that loses a fraction `loss` of its packets.

    The formula is `MSS / rtt * sqrt(1.5 / loss)` (Mathis et al., "The macroscopic behavior of the TCP congestion
    avoidance algorithm", 1997, equation 3). It describes Reno; CUBIC recovers faster and BBR largely ignores loss.
    It has not been checked against a real lossy path.
    """
    if loss <= 0 or rtt_s <= 0:
        return math.inf
    return SEGMENT_BYTES / rtt_s * math.sqrt(1.5 / loss)


def nccl_send_time(size_bytes: float, bandwidth_bytes_per_s: float, one_way_s: float) -> float:
    """Estimate the seconds to deliver one message over NCCL: latency, transmission and slow start.

    The window starts at `WINDOW_BYTES` and doubles every round trip until it fills the path. The sender idles for
    the remainder of each of those round trips.
    """
    rate, rtt = bandwidth_bytes_per_s / WIRE_OVERHEAD, 2 * one_way_s
    idle, window, left = 0.0, WINDOW_BYTES, size_bytes
    while window < rate * rtt and window < left:
        idle += rtt - window / rate
        left -= window
        window *= 2
    return one_way_s + size_bytes / rate + idle


def gloo_send_time(size_bytes: float, bandwidth_bytes_per_s: float, one_way_s: float) -> float:
    """Estimate the seconds to deliver one message over gloo's single TCP stream.

    Transmission and window stalls mostly overlap: `latency + ((size / rate)^4 + (size * rtt /
    WINDOW_BYTES)^4)^(1/4)`. The exponent is fitted to one measurement: 0.620 s for 64 MiB over a 10 ms, 1 Gbit/s link
    (p2p.md in the repository BinhangYuan/tc_cluster_setting).
    """
    serial = WIRE_OVERHEAD * size_bytes / min(bandwidth_bytes_per_s, GLOO_CEILING_BYTES_PER_S)
    windows = size_bytes * 2 * one_way_s / WINDOW_BYTES
    return one_way_s + (serial**4 + windows**4) ** 0.25
