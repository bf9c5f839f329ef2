"""The traffic and schedule of each sync strategy."""

from __future__ import annotations

from collections import Counter

import numpy as np

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.wire_bytes import FP32_BITS, bits_per_parameter

# Header bytes per rail of an asynchronous push and of the server's reply.
PUSH_BYTES = 40
ANSWER_BYTES = 8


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
