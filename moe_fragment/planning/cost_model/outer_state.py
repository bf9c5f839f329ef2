"""What trunk syncs keep in a gateway's host memory: global copies, momenta, error feedback, vectors under way.

All of it is fp32 and lives in host memory whatever the accelerator: `sync/rail_vector.py` copies a gateway's interval there.
Replicated experts are synced like the trunk. Not here: peaks inside an encoder.
"""

from __future__ import annotations

from dataclasses import dataclass

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.wire_bytes import bits_per_parameter, wire_bytes
from moe_fragment.schema import FieldError
from moe_fragment.settings.strategies import STRATEGIES

FP32_BYTES = 4
FEEDBACK_BELOW_BITS = 3.0
"""Codecs below that many bits per parameter need error feedback (2-bit values are refused without)."""


@dataclass(frozen=True, kw_only=True)
class OuterState:
    """Bytes in the host memory of one gateway."""

    copies: float
    """Global copies and velocities."""
    error_feedback: float
    """What a codec left out, and what it will have left out if the round goes through."""
    buffers: float
    """What is needed besides at the peak of a sync."""


def outer_state(candidate: Candidate, parameters: float, *, cluster: int, rails: int) -> OuterState:
    """State of a gateway of ``cluster`` that has ``parameters / rails`` of the synced parameters.

    Args:
        candidate: its strategy, fragments and codec.
        parameters: that all clusters hold.
        cluster: number 0 hosts the syncer of asynchronous strategies.
        rails: gateways per cluster.

    Raises:
        FieldError: fragments below 1, or a codec nobody knows.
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
    interval = parameters / rails
    vector, fragment = FP32_BYTES * interval, FP32_BYTES * interval / candidate.fragments
    strategy = STRATEGIES[candidate.strategy]
    # The global copy, and where the gateway steps it itself, its velocity.
    copies = 0 if not strategy.has_local_steps else 1 if strategy.asynchronous else 1 + strategy.momentum
    # The contribution, and the encoded ones of all clusters (an exact sum is reduced in place, in pieces).
    payload = wire_bytes(interval / candidate.fragments, candidate.codec)
    buffers = fragment + (clusters * payload if bits < 32 else payload)
    buffers += (
        fragment * copies
    )  # new copies, until the fleet agrees on them; the base of a push that is under way
    if cluster == 0 and strategy.asynchronous:
        copies += 1 + strategy.momentum  # the served copy and its velocity
        buffers += clusters * fragment  # decoded pushes
    return OuterState(
        copies=copies * vector,
        error_feedback=2 * vector if bits < FEEDBACK_BELOW_BITS else 0.0,
        buffers=buffers,
    )
