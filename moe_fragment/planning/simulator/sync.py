"""The traffic, compute time and schedule of each sync strategy."""

from __future__ import annotations

from collections import Counter

import numpy as np

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.outer_state import is_sharded
from moe_fragment.planning.cost_model.wire_bytes import FP32_BITS, bits_per_parameter
from moe_fragment.planning.fleet import Fleet

# Header bytes per rail of an asynchronous push and of the server's reply.
PUSH_BYTES = 40
ANSWER_BYTES = 8

# Single-thread seconds per parameter for a gradient all-reduce, an outer step, and an asynchronous push with its
# reply. They are fitted to `benchmarks.sync.host_cost`, whose results are in `docs/benchmarks/sync.md`.
SUM_S = 19e-9
ROUND_S = 29e-9
PUSH_S = 48e-9
# Extra seconds per parameter to encode and to decode one cluster's update, from the same fit.
ENCODE_S = 7e-9
DECODE_S = 3e-9


def work_s(candidate: Candidate, size: float, fleet: Fleet) -> np.ndarray:
    """Return the seconds that each cluster spends computing during one sync.

    `size` is the size of the synced values in bytes, as fp32. The time includes encoding, decoding and summing, but not
    the network transfer.
    """
    clusters = len(fleet.sites)
    if clusters == 1:
        return np.zeros(1)
    sync = candidate.mode.sync
    per_parameter = ROUND_S if sync.has_local_steps else SUM_S
    if sync.asynchronous:
        per_parameter = PUSH_S
    if bits_per_parameter(candidate.codec) < FP32_BITS:
        contributions = 1 if sync.asynchronous else clusters
        per_parameter += ENCODE_S + DECODE_S * (2 if candidate.is_requantized else contributions)
    on_ranks = 0.0
    if is_sharded(candidate):  # Gateways still sum uncompressed values, or transfer the server's replies.
        is_uncompressed = bits_per_parameter(candidate.codec) == FP32_BITS or sync.asynchronous
        on_ranks = per_parameter - SUM_S * is_uncompressed
    on_gateway = (per_parameter - on_ranks) / fleet.rails
    if candidate.is_requantized:  # A gateway decodes its piece of each update, and encodes their mean.
        on_gateway += (DECODE_S + ENCODE_S / clusters) / fleet.rails
    seconds = np.array([(on_ranks / site.ranks + on_gateway) / site.host_speed for site in fleet.sites])
    return np.asarray(size / (FP32_BITS / 8) * seconds)


def blocking_work_s(size: float, fleet: Fleet) -> np.ndarray:
    """Return the part of `work_s` that an overlapped sync cannot hide: reading and updating the weights."""
    seconds = np.array([(ROUND_S - SUM_S) / site.ranks / site.host_speed for site in fleet.sites])
    return np.asarray(size / (FP32_BITS / 8) * seconds * (len(fleet.sites) > 1))


def payloads(candidate: Candidate, size: float, clusters: int) -> list[float | np.ndarray]:
    """Return the bytes sent in each communication round of an all-reduce of `size` bytes of fp32 values.

    Each entry is either one size that applies to every peer, or a matrix whose element [i, j] is the bytes from
    cluster i to cluster j.
    """
    if candidate.mode.splits_layers:  # The first and last cluster all-reduce a tied embedding.
        ends = np.zeros((clusters, clusters))
        ends[0, -1] = ends[-1, 0] = size / 2
        return [ends] * 2
    bits = bits_per_parameter(candidate.codec)
    if candidate.mode.sync.pairwise:
        return [size * partners for partners in _butterfly(clusters)]
    if bits == FP32_BITS:
        return [size / clusters] * 2  # reduce-scatter, all-gather
    if candidate.codec == "bf16" and not candidate.has_local_steps and clusters > 2:
        return [size / 2 / clusters] * 2  # Cheaper than an all-gather of whole tensors.
    if candidate.is_requantized:
        return [size / FP32_BITS * bits / clusters] * 2
    return [size / FP32_BITS * bits]  # Encoded tensors are all-gathered and summed locally.


def _butterfly(clusters: int) -> list[np.ndarray]:
    """Return a mask per round of a recursive-doubling all-reduce; [i, j] is set if cluster i sends to cluster j.

    Clusters beyond the largest power of two send their tensor to a partner first, and get the result back at the
    end (Rabenseifner and Traff 2004).
    """
    power = 1 << (clusters.bit_length() - 1)
    rounds = []
    for bit in range(power.bit_length() - 1):
        swaps = np.zeros((clusters, clusters))
        for cluster in range(power):
            swaps[cluster, cluster ^ (1 << bit)] = 1
        rounds.append(swaps)
    if power == clusters:
        return rounds
    fold = np.zeros((clusters, clusters))
    for outside in range(power, clusters):
        fold[outside, outside - power] = 1
    return [fold, *rounds, fold.T]


def push_bytes(candidate: Candidate, size: float, rails: int) -> tuple[float, float]:
    """Return the bytes of a cluster's encoded update to the parameter server, and of the server's fp32 reply.

    `size` is the update's size in bytes as fp32.
    """
    encoded = size / FP32_BITS * bits_per_parameter(candidate.codec)
    return encoded + PUSH_BYTES * rails, size + ANSWER_BYTES * rails


def send_schedule(candidate: Candidate) -> Counter[int]:
    """Return how many trunk fragments are sent at each step of a sync interval.

    As in Streaming DiLoCo, the fragments are synced at evenly spaced steps. The last sync is at the end of the
    interval. Synchronous strategies start each transfer `candidate.overlap` steps earlier, to overlap it with training.
    Asynchronous strategies do not start early.
    """
    if not candidate.has_local_steps:
        return Counter()
    lead = 0 if candidate.mode.sync.asynchronous else candidate.overlap
    parts = candidate.fragments
    every = candidate.every
    return Counter(((part + 1) * every // parts - lead) % every for part in range(parts))
