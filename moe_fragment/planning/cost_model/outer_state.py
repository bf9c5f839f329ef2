"""Host memory that a rank needs to sync the trunk and replicated experts.

All sync state is fp32 and stays on the host. Temporary memory inside a codec is not counted. The ranks are assumed
to hold equal shares of each fragment. Under ZeRO-1 and 2, a rank with only a few layers can hold a larger share, so its
work buffer may reach 4 bytes per parameter of its shard.
"""

from __future__ import annotations

from dataclasses import dataclass

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.wire_bytes import bits_per_parameter, wire_bytes
from moe_fragment.schema import FieldError
from moe_fragment.settings.strategies import STRATEGIES
from moe_fragment.settings.sync import all_reduce_windows

FP32_BYTES = 4
FEEDBACK_BELOW_BITS = 3.0
"""Codecs with fewer bits per parameter than this require error feedback."""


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
    if candidate.strategy == "pipeline" or len(candidate.batches) == 1:
        return 0
    strategy = STRATEGIES[candidate.strategy]
    has_momentum = strategy.momentum if candidate.outer_momentum is None else candidate.outer_momentum
    optimizer = 1 + has_momentum  # The global weights and their momentum.
    if strategy.asynchronous:  # Only the server runs the outer optimizer.
        return 1 + (optimizer if cluster == 0 else 0)
    return optimizer if strategy.has_local_steps else 0


def is_sharded(candidate: Candidate) -> bool:
    """Return whether all ranks of a cluster share the sync's state and work, instead of only its gateways."""
    if candidate.strategy == "pipeline" or STRATEGIES[candidate.strategy].asynchronous:
        return False
    if STRATEGIES[candidate.strategy].has_local_steps:
        return True
    is_bf16_all_reduce = candidate.codec == "bf16" and len(candidate.batches) > 2
    return bits_per_parameter(candidate.codec) < 32 and not is_bf16_all_reduce


def outer_state(
    candidate: Candidate, parameters: float, *, cluster: int, rails: int, ranks: int | None = None
) -> OuterState:
    """Estimate the host memory that one gateway needs to sync parameters across clusters.

    The cluster's `ranks` (by default, one per rail) share the persistent state, except that only gateways keep that of
    asynchronous strategies. Its size per parameter depends on the strategy:

    * Gradient all-reduce: none.
    * Local SGD: 4 bytes.
    * DiLoCo: 8 bytes.
    * Asynchronous strategies: 4 bytes. The parameter server on cluster 0 needs another 4 bytes, or 8 with momentum.
    """
    if candidate.fragments < 1:
        raise FieldError("fragments", f"expected at least 1, got {candidate.fragments}")
    try:
        bits = bits_per_parameter(candidate.codec)
    except ValueError as error:
        raise FieldError("codec", str(error)) from None
    clusters = len(candidate.batches)
    if candidate.strategy == "pipeline" or clusters == 1:
        return OuterState(copies=0.0, error_feedback=0.0, buffers=0.0)
    ranks = ranks or rails
    interval = parameters / (ranks if is_sharded(candidate) else rails)
    vector, fragment = FP32_BYTES * interval, FP32_BYTES * interval / candidate.fragments
    strategy = STRATEGIES[candidate.strategy]
    # The local contribution and every cluster's encoded one. An exact sum is reduced in place.
    payload = wire_bytes(interval / candidate.fragments, candidate.codec)
    buffers = fragment + (clusters * payload if bits < 32 else payload)
    if is_sharded(candidate):
        on_rail = parameters / rails / candidate.fragments
        buffers = fragment * strategy.has_local_steps  # The pseudo-gradient. Gradients are read in place.
        if bits < 32:  # The rank's encoded shard, and every cluster's payload for the rail.
            buffers += payload + clusters * wire_bytes(on_rail, candidate.codec)
        else:  # One part of the all-reduce as gathered from the ranks, and the peers' messages for it.
            buffers += FP32_BYTES * on_rail / all_reduce_windows(on_rail) * ((ranks > 1) + 1 - 1 / clusters)
    if strategy.asynchronous:  # Synchronous outer steps update their state in place.
        buffers += fragment  # The base weights of an in-flight push.
    if cluster == 0 and strategy.asynchronous:
        buffers += clusters * fragment  # Decoded pushes.
    has_feedback = (
        bits < FEEDBACK_BELOW_BITS if candidate.error_feedback is None else candidate.error_feedback
    )
    return OuterState(
        copies=outer_copies(candidate, cluster) * vector,
        error_feedback=2 * vector if has_feedback else 0.0,
        buffers=buffers,
    )
