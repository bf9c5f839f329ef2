"""Host memory that a rank needs to sync the trunk and replicated experts.

All sync state is fp32 and stays on the host. Temporary memory inside a codec is not counted.
"""

from __future__ import annotations

from dataclasses import dataclass

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.wire_bytes import bits_per_parameter, wire_bytes
from moe_fragment.schema import FieldError
from moe_fragment.settings.sync import all_reduce_windows

FP32_BYTES = 4
FEEDBACK_BELOW_BITS = 3.0
"""Codecs with fewer bits per parameter than this require error feedback."""
_REQUANTIZED_PAYLOADS = 3
"""A gateway's own payload, its pieces, and the pieces that it receives."""


@dataclass(frozen=True, kw_only=True)
class OuterState:
    """Bytes of sync state in the host memory of one gateway. Other ranks need at most as much."""

    copies: float
    """Bytes of global weights and outer momentum."""
    error_feedback: float
    """Bytes of the current error-feedback residual and of the pending one that replaces it on commit."""
    buffers: float
    """Bytes of temporary buffers at the peak of a sync."""


def outer_copies(candidate: Candidate, cluster: int) -> int:
    """Return how many fp32 values a cluster keeps between syncs for each synced parameter."""
    if len(candidate.batches) == 1:
        return 0
    strategy = candidate.mode.sync
    optimizer = 1 + candidate.has_outer_momentum  # The global weights and their momentum.
    if strategy.asynchronous:  # Only the server runs the outer optimizer.
        return 1 + (optimizer if cluster == 0 else 0)
    if strategy.overlaps_interval:  # The local weights as of the last sync.
        return optimizer + 1
    return optimizer if strategy.has_local_steps else 0


def has_error_feedback(candidate: Candidate) -> bool:
    """Return whether the sync keeps a compression residual."""
    if candidate.error_feedback is not None:
        return candidate.error_feedback
    return bits_per_parameter(candidate.codec) < FEEDBACK_BELOW_BITS


def quantizes_gradients(candidate: Candidate) -> bool:
    """Return whether several clusters sum gradients with fewer than 16 bits per value."""
    sums_gradients = len(candidate.batches) > 1 and not candidate.has_local_steps
    return sums_gradients and bits_per_parameter(candidate.codec) < 16


def is_sharded(candidate: Candidate) -> bool:
    """Return whether all ranks of a cluster share the sync's state and work, instead of only its gateways."""
    if candidate.mode.splits_layers:
        return False
    if candidate.has_local_steps:
        return True
    return bits_per_parameter(candidate.codec) < 32


def outer_state(
    candidate: Candidate,
    parameters: float,
    *,
    cluster: int,
    rails: int,
    ranks: int | None = None,
    layers: int | None = None,
) -> OuterState:
    """Estimate the host memory that one gateway needs to sync parameters across clusters.

    The cluster's `ranks` (by default, one per rail) share the persistent state. Its size per parameter depends on the
    strategy:

    * Gradient all-reduce: none.
    * Local SGD: 4 bytes.
    * Overlapped local SGD and DiLoCo: 8 bytes.
    * Asynchronous strategies: 4 bytes. The parameter server on cluster 0 needs another 4 bytes, or 8 with momentum.

    The buffers hold one fragment. Below ZeRO-3, a rank's shard consists of whole layers, so a rank with fewer of the
    model's `layers` than there are fragments holds a larger part of some fragment.
    """
    if candidate.fragments < 1:
        raise FieldError("fragments", f"expected at least 1, got {candidate.fragments}")
    try:
        bits = bits_per_parameter(candidate.codec)
    except ValueError as error:
        raise FieldError("codec", str(error)) from None
    clusters = len(candidate.batches)
    if candidate.mode.splits_layers or clusters == 1:
        return OuterState(copies=0.0, error_feedback=0.0, buffers=0.0)
    ranks = ranks or rails
    interval = parameters / (ranks if is_sharded(candidate) else rails)
    spanned = float(candidate.fragments)
    if layers is not None and ranks > 1 and candidate.zero < 3:
        spanned = min(spanned, max(1.0, layers / ranks))
    vector = FP32_BYTES * interval
    fragment = FP32_BYTES * interval / spanned
    on_rail = parameters / rails / candidate.fragments
    payload, rail_payload = (wire_bytes(size, candidate.codec) for size in (interval / spanned, on_rail))
    windows = all_reduce_windows(on_rail)
    window = FP32_BYTES * on_rail / windows
    if candidate.mode.sync.asynchronous:
        peers = clusters - 1 if cluster == 0 else 1
        # The pseudo-gradient, the weights at the push, and the new global weights; on the server also decoded pushes.
        buffers = fragment * (3 + (peers if cluster == 0 else 0))
        buffers += peers * window * min(2, windows) * (ranks > 1 or windows > 1)  # Uncompressed messages.
        buffers += (payload + peers * rail_payload) * (bits < 32)
    elif not is_sharded(candidate):
        buffers = (
            fragment + payload
        )  # The gateway's slice, which is summed in place, and the peers' messages.
    else:
        buffers = fragment * candidate.has_local_steps  # The pseudo-gradient. Gradients are read in place.
        if bits < 32:  # The rank's encoded shard, and every cluster's payload for the rail.
            buffers += (
                payload + (_REQUANTIZED_PAYLOADS if candidate.is_requantized else clusters) * rail_payload
            )
            if (
                not candidate.has_local_steps
            ):  # The ranks' parts of the received payloads are kept for the next step.
                buffers += payload * (1 if candidate.is_requantized else clusters - 1)
        else:  # One part of the all-reduce as gathered from the ranks, and the peers' messages for it.
            buffers += window * ((ranks > 1) + 1 - 1 / clusters)
    return OuterState(
        copies=outer_copies(candidate, cluster) * vector,
        error_feedback=2 * vector if has_error_feedback(candidate) else 0.0,
        buffers=buffers,
    )
