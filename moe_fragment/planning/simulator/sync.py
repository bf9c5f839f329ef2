"""What crosses for a sync, what its gateways compute, and after which steps."""

from __future__ import annotations

from collections import Counter

import numpy as np

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.wire_bytes import FP32_BITS, bits_per_parameter
from moe_fragment.planning.fleet import Fleet
from moe_fragment.planning.simulator.compatibility import ASYNCHRONOUS, GRADIENT
from moe_fragment.settings.strategies import STRATEGIES

PUSH_BYTES, ANSWER_BYTES = 40, 8
"""Bytes per rail ahead of the vector, which say what a push is of, and how many merges an answer has seen."""

SUM_S, ROUND_S = 6e-9, 19e-9
"""Host seconds per parameter on a gateway, one thread: of a gradient's exact sum (collected, measured, written back),
and of a round (pseudo-gradient, norms, outer step, merge). Fitted on 8.4 million parameters of two processes without
links; `benchmarks.planning.predicted` checks them."""
ENCODE_S, DECODE_S = 7e-9, 3e-9
"""Seconds on top of it per parameter that is encoded, its loss measured, and per contribution that is decoded; the
same."""


def work_s(candidate: Candidate, size: float, fleet: Fleet) -> np.ndarray:
    """[C] seconds that a gateway computes on its part of ``size`` fp32 bytes, on top of what the transfer takes."""
    clusters = len(fleet.sites)
    if clusters == 1:
        return np.zeros(1)
    per_parameter = SUM_S if candidate.strategy in (*GRADIENT, "pipeline") else ROUND_S
    if bits_per_parameter(candidate.codec) < FP32_BITS:
        contributions = 1 if candidate.strategy in ASYNCHRONOUS else clusters
        per_parameter += ENCODE_S + DECODE_S * contributions
    speeds = np.array([site.host_speed for site in fleet.sites])
    return np.asarray(size / (FP32_BITS / 8) / fleet.rails * per_parameter / speeds)


def payloads(candidate: Candidate, size: float, clusters: int) -> list[float | np.ndarray]:
    """Bytes to every other cluster, or [C, C] by source and target, by exchange; of a sum of ``size`` fp32 bytes."""
    if candidate.strategy == "pipeline":  # its first and last cluster scatter and gather
        ends = np.zeros((clusters, clusters))
        ends[0, -1] = ends[-1, 0] = size / 2
        return [ends] * 2
    bits = bits_per_parameter(candidate.codec)
    if candidate.strategy in GRADIENT and STRATEGIES[candidate.strategy].pairwise:
        return [size * partners for partners in _butterfly(clusters)]
    if bits == FP32_BITS:
        return [size / clusters] * 2  # reduce-scatter, all-gather
    if candidate.codec == "bf16" and candidate.strategy in GRADIENT and clusters > 2:
        return [size / 2 / clusters] * 2  # likewise: gathering would take more
    return [size / FP32_BITS * bits]  # what is encoded is gathered and summed by everybody


def _butterfly(clusters: int) -> list[np.ndarray]:
    """[C, C] of every round: 1 where a source sends to a target.

    Recursive doubling; those beyond the largest power of two give their vector to a partner first and get it back
    (Rabenseifner and Traff 2004).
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
    """Bytes to the syncer, encoded, and of its answer in fp32, of a vector of ``size`` fp32 bytes."""
    encoded = size / FP32_BITS * bits_per_parameter(candidate.codec)
    return encoded + PUSH_BYTES * rails, size + ANSWER_BYTES * rails


def send_schedule(candidate: Candidate) -> Counter[int]:
    """Fragments whose transfer begins once n steps of every H are, by n.

    Fragment f of P is to be there after (f + 1) H / P steps and leaves ``overlap`` steps before; a push to a syncer
    leaves at that step.
    """
    if candidate.strategy in GRADIENT or candidate.strategy == "pipeline":
        return Counter()
    ahead = 0 if candidate.strategy in ASYNCHRONOUS else candidate.overlap
    parts, every = candidate.fragments, candidate.every
    return Counter(((part + 1) * every // parts - ahead) % every for part in range(parts))
