"""The delay and the request cost of messages that travel through an object store."""

from __future__ import annotations

import math
from dataclasses import replace

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.wire_bytes import FP32_BITS, bits_per_parameter
from moe_fragment.planning.fleet import Fleet
from moe_fragment.settings.object_store import (
    BATCH_WINDOW_S,
    IDLE_FRACTION,
    MAX_POLL_S,
    MIN_POLL_S,
    OBJECT_BYTES,
)

SERVICE_S = 0.05
"""The assumed time in which a store answers a request, without the network's delay."""
WRITE_USD = 5e-6
"""The price of a PUT or LIST request in S3 Standard, us-east-1. Deletion is free."""
READ_USD = 4e-7
_REQUESTS_PER_MESSAGE = 2.0
"""The way of a write to the store, the way of a listing back from it, and a whole read."""


def through_bucket(fleet: Fleet, service_s: float = SERVICE_S) -> Fleet:
    """Return `fleet` with the delays of a bucket that is halfway between any two clusters.

    A request's round trip to such a bucket takes as long as one direction of the direct link.
    """
    paths = {}
    for pair, path in fleet.paths.items():
        request_s = path.one_way_s + service_s
        paths[pair] = replace(path, one_way_s=_message_s(request_s, len(fleet.sites)), request_s=request_s)
    return replace(fleet, paths=paths, by_rails={})


def _message_s(request_s: float, clusters: int) -> float:
    """Return the time until the last cluster has read a small message, because a collective waits for it.

    Each cluster's next listing is uniformly distributed over the poll period. The latest of n such times has a mean of
    n / (n + 1) periods.
    """
    listing_s = (MIN_POLL_S + request_s) * clusters / (clusters + 1)
    return BATCH_WINDOW_S + listing_s + _REQUESTS_PER_MESSAGE * request_s


def request_usd_per_step(fleet: Fleet, candidate: Candidate, step_s: float, sent_bytes: float) -> float:
    """Return the price of a step's requests, if the clusters send `sent_bytes` per step through a bucket."""
    times_s = [path.request_s for path in fleet.paths.values() if path.request_s is not None]
    if not times_s:
        return 0.0
    messages = _messages_per_interval(candidate) * fleet.rails
    objects = messages + candidate.every * sent_bytes / OBJECT_BYTES
    polls = _polls(candidate.every * step_s / candidate.fragments, min(times_s)) * candidate.fragments
    listings = polls * len(fleet.sites) * fleet.rails
    return ((objects + listings) * WRITE_USD + objects * READ_USD) / candidate.every


def _messages_per_interval(candidate: Candidate) -> int:
    """Count the votes and transfers of all clusters on one rail."""
    peers = len(candidate.batches) - 1
    if candidate.mode.sync.asynchronous:
        return 2 * peers * candidate.fragments
    transfers = 2 if candidate.is_requantized or bits_per_parameter(candidate.codec) == FP32_BITS else 1
    per_link = 1 + transfers
    if not candidate.overlaps_interval:
        groups = 2 if candidate.replicated else 1
        per_link = groups * (2 + transfers) * candidate.fragments
    return per_link * peers * (peers + 1)


def _polls(seconds: float, request_s: float) -> float:
    """Count a gateway's listings from one sync to the next. It polls less often the longer it has been idle."""
    fastest_s = MIN_POLL_S + request_s
    busy_s = min(seconds, fastest_s / IDLE_FRACTION)
    slowing_s = min(seconds, MAX_POLL_S / IDLE_FRACTION)
    slowing = math.log(max(1.0, slowing_s / busy_s)) / math.log(1 + IDLE_FRACTION)
    return busy_s / fastest_s + slowing + (seconds - slowing_s) / MAX_POLL_S
