"""The time that a sync takes besides its transfer: encoding, decoding, summing, outer steps and copies.

Times are per parameter and for one CPU thread. They are fitted to `benchmarks.sync.host_cost`, whose results are in
`docs/benchmarks/sync.md`. The ranks' arithmetic is bound by memory, so on an accelerator it is assumed to shrink with
the memory bandwidth. State in host memory must then cross to the device instead.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.compute import HOST_BYTES_PER_S
from moe_fragment.planning.cost_model.outer_state import has_error_feedback
from moe_fragment.planning.cost_model.wire_bytes import FP32_BITS, bits_per_parameter
from moe_fragment.planning.fleet import Fleet

COPY_BYTES_PER_S = 8e9
"""The memory bandwidth of the measured thread, which copies a parameter in a nanosecond."""
SENT_BYTE_S = 2.6e-9
"""For a gateway to send one byte of a gradient, and to receive one, with TLS. A slower link hides this."""
STAGED_BYTE_S = 0.25e-9
"""To copy one byte of a payload between a rank's buffer and its gateway's."""
SUM_S = 6e-9
"""For a gateway to gather, add, measure and scatter uncompressed gradients."""
GRADIENT_CODEC_S = 7.5e-9
"""To encode a gradient, and to measure the compression error and the sum."""
GRADIENT_DECODE_S = 2.5e-9
"""To decode and add one cluster's gradient."""

OUTER_STEP_S = 10e-9
"""To read and update the weights in an outer step."""
AVERAGE_S = 19e-9
"""To average pseudo-gradients, or to transfer a parameter server's reply. Without a codec, gateways do this."""
PUSH_S = 29e-9
"""What an asynchronous push and its reply take besides `AVERAGE_S`."""
ENCODE_S = 7e-9
DECODE_S = 3e-9
"""The extra time to encode a pseudo-gradient, and to decode that of one cluster."""

_OUTER_STATE_BYTES = 40
"""What crosses between host and device in an outer step: global weights, momentum and the pseudo-gradient."""
_RESIDUAL_BYTES = 20
_OFFLOADED_GRADIENT_BYTES = 12


@dataclass(frozen=True, kw_only=True)
class _Work:
    """The work of one sync in one cluster, per parameter."""

    ranks_s: float = 0.0
    """Arithmetic that all ranks share, on their devices."""
    gateways_s: float = 0.0
    """Arithmetic on the gateways' devices."""
    host_s: float = 0.0
    """Work that stays on the gateways' CPUs."""
    sent_bytes: float = 0.0
    """Sent to all peers together, unless `host_s` includes that."""
    crossing_bytes: float = 0.0
    """Copied between host and device, if there is one."""


def work_s(candidate: Candidate, size: float, fleet: Fleet) -> np.ndarray:
    """Return the seconds that each cluster works during one sync of `size` bytes of fp32 values."""
    clusters = len(fleet.sites)
    if candidate.has_local_steps:
        return _seconds(_outer_work(candidate, clusters), candidate, size, fleet)
    return _seconds(_gradient_work(candidate, clusters), candidate, size, fleet)


def blocking_work_s(candidate: Candidate, size: float, fleet: Fleet) -> np.ndarray:
    """Return the part of `work_s` that an overlapped sync cannot hide: reading and updating the weights."""
    return _seconds(_Work(ranks_s=OUTER_STEP_S, crossing_bytes=_OUTER_STATE_BYTES), candidate, size, fleet)


def _gradient_work(candidate: Candidate, clusters: int) -> _Work:
    payload = bits_per_parameter(candidate.codec) / 8
    two_phases = 2 * (clusters - 1) / clusters
    if not _is_compressed(candidate):
        return _Work(host_s=SUM_S, sent_bytes=two_phases * payload, crossing_bytes=2 * payload)
    state_bytes = (
        _RESIDUAL_BYTES * has_error_feedback(candidate) + _OFFLOADED_GRADIENT_BYTES * candidate.offload
    )
    if candidate.is_requantized:
        return _Work(
            ranks_s=GRADIENT_CODEC_S + 2 * GRADIENT_DECODE_S,
            gateways_s=GRADIENT_DECODE_S + GRADIENT_CODEC_S / clusters,
            host_s=4 * payload * STAGED_BYTE_S,
            sent_bytes=two_phases * payload,
            crossing_bytes=state_bytes + 4 * payload,
        )
    return _Work(
        ranks_s=GRADIENT_CODEC_S + clusters * GRADIENT_DECODE_S,
        host_s=clusters * payload * STAGED_BYTE_S,
        sent_bytes=(clusters - 1) * payload,
        crossing_bytes=state_bytes + (1 + clusters) * payload,
    )


def _outer_work(candidate: Candidate, clusters: int) -> _Work:
    is_asynchronous = candidate.mode.sync.asynchronous
    ranks_s = PUSH_S if is_asynchronous else OUTER_STEP_S
    crossing_bytes = _OUTER_STATE_BYTES + _RESIDUAL_BYTES * has_error_feedback(candidate)
    if not _is_compressed(candidate):
        return _Work(ranks_s=ranks_s, host_s=AVERAGE_S, crossing_bytes=crossing_bytes)
    if is_asynchronous:  # The replies are not compressed.
        return _Work(ranks_s=ranks_s + ENCODE_S + DECODE_S, host_s=AVERAGE_S, crossing_bytes=crossing_bytes)
    decoded = 2 if candidate.is_requantized else clusters
    return _Work(
        ranks_s=ranks_s + AVERAGE_S + ENCODE_S + decoded * DECODE_S,
        gateways_s=(DECODE_S + ENCODE_S / clusters) * candidate.is_requantized,
        crossing_bytes=crossing_bytes + (1 + decoded) * bits_per_parameter(candidate.codec) / 8,
    )


def _is_compressed(candidate: Candidate) -> bool:
    return bits_per_parameter(candidate.codec) < FP32_BITS


def _seconds(work: _Work, candidate: Candidate, size: float, fleet: Fleet) -> np.ndarray:
    if len(fleet.sites) == 1:
        return np.zeros(1)
    transfer_s = (
        work.sent_bytes / (len(fleet.sites) - 1) / min(path.bytes_per_s for path in fleet.paths.values())
    )
    seconds = []
    for cluster, site in enumerate(fleet.sites):
        arithmetic_s = work.ranks_s / site.ranks + work.gateways_s / fleet.rails
        has_device = site.accelerator != "cpu" and math.isfinite(site.memory_bytes_per_s)
        if has_device and (_is_compressed(candidate) or not candidate.of(cluster).offload):
            arithmetic_s *= COPY_BYTES_PER_S / site.memory_bytes_per_s
            arithmetic_s += work.crossing_bytes / site.ranks / HOST_BYTES_PER_S
        else:
            arithmetic_s /= site.host_speed
        gateway_speed = fleet.rails * site.host_speed
        sending_s = max(0.0, work.sent_bytes * SENT_BYTE_S / gateway_speed - transfer_s)
        seconds.append(arithmetic_s + work.host_s / gateway_speed + sending_s)
    return np.asarray(size / (FP32_BITS / 8) * np.array(seconds))
