"""The order in which each cluster reads training sequences from a mixture of datasets.

When clusters are added or removed, the rest of the current epoch is divided among the new set of clusters. Whole epochs
follow. No list of read sequences is stored, because it can be recomputed from each cluster's sample count.

This module holds each shuffled epoch in memory. Large datasets use `feistel_order` instead.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from fractions import Fraction
from functools import cache, lru_cache
from typing import Any

import numpy as np
import numpy.typing as npt

from moe_fragment.data.corpus import permutation

_MAX_PERIOD = 10_000  # a schedule is held in memory: finer weights are rounded
Indices = npt.NDArray[np.int64]


@dataclass(frozen=True)
class Split:
    """Describes how the training datasets are divided among the clusters.

    A "domain" is one named dataset. Checkpoints store this object's fields so that the read order can be recomputed.
    """

    mixtures: dict[str, dict[str, float]]
    """The sampling weights by cluster and domain."""
    rates: dict[str, list[str]]
    """For each domain that is not divided equally, the sequences per step of its clusters, as fractions."""
    rates_after_change: dict[str, list[str]]
    """Replaces `rates` after a topology change, so that no cluster runs out of unread sequences before the others."""

    def share(self, cluster: str, domain: str, size: int) -> range | Indices:
        """Return the indices, out of `size` sequences, that `cluster` reads from the dataset `domain`.

        The cluster must train on that dataset. The result may be empty.
        """
        users = [name for name, weights in self.mixtures.items() if weights[domain]]
        if domain not in self.rates:
            return range(users.index(cluster), size, len(users))
        owners, _ = mixture_schedule([*map(Fraction, self.rates[domain])])
        return np.flatnonzero(np.resize(owners == users.index(cluster), size))


class SampleOrder:
    """The order in which one cluster reads its training sequences.

    Adding or removing clusters is called a topology change. Each such change requires a new `SampleOrder`.

    Args:
        sizes: the number of training sequences in each dataset that this object shuffles.
        unread: for each dataset, the sequences still unread at the last topology change. They are read first.
        changes: the number of topology changes so far.
    """

    def __init__(
        self,
        split: Split,
        cluster: str,
        sizes: Mapping[str, int],
        seed: int,
        unread: Mapping[str, Indices],
        changes: int,
    ) -> None:
        split = replace(split, rates=split.rates_after_change) if changes else split
        weights = split.mixtures[cluster]
        self._domains, self._seed = [*weights], (seed, cluster, changes) if changes else (seed, cluster)
        self.shares: dict[str, range | Indices] = {}
        self._first: dict[str, Indices] = {}
        for name in filter(weights.get, sizes):
            share = split.share(cluster, name, sizes[name])
            self.shares[name] = (
                share if len(share) else replace(split, rates={}).share(cluster, name, sizes[name])
            )
            rest = unread.get(name, np.zeros(0, dtype=np.int64))
            self._first[name] = rest[_array(split.share(cluster, name, len(rest)))]
        # One cache per dataset, so that none evicts another. A step can span two epochs.
        self._permutations = {name: lru_cache(maxsize=2)(permutation) for name in self.shares}
        if any(weights.values()):
            self._schedule, self._drawn = mixture_schedule([*weights.values()])

    def locate(self, sample: int) -> tuple[str, int]:
        """Return the dataset name and the sequence index in that dataset for this cluster's `sample`-th sample.

        A dataset that was not listed in `sizes` is not shuffled: its indices are 0, 1, 2 and so on.
        """
        name = self._domains[self._schedule[sample % len(self._schedule)]]
        drawn = self.drawn_before(sample, name)
        if name not in self.shares:
            return name, drawn
        first, share = self._first[name], self.shares[name]
        if drawn < len(first):
            return name, int(first[drawn])
        epoch, position = divmod(drawn - len(first), len(share))
        return name, int(share[int(self._permutations[name](len(share), *self._seed, name, epoch)[position])])

    def count_reads(self, samples: int, reads: Mapping[str, npt.NDArray[np.int32]]) -> None:
        """Count how often this cluster's first `samples` samples use each sequence.

        The counts are added in place to `reads[dataset name][sequence index]`.
        """
        for name, first in self._first.items():
            drawn, share = self.drawn_before(samples, name), _array(self.shares[name])
            reads[name][first[:drawn]] += 1
            if drawn > len(first):
                epoch, position = divmod(drawn - len(first), len(share))
                reads[name][share] += epoch
                reads[name][share[permutation(len(share), *self._seed, name, epoch)[:position]]] += 1

    def drawn_before(self, sample: int, name: str) -> int:
        """Return how many of this cluster's first `sample` samples come from the dataset `name`."""
        (cycle, phase), domain = divmod(sample, len(self._schedule)), self._domains.index(name)
        return cycle * int(self._drawn[-1, domain]) + int(self._drawn[phase, domain])


def unread_sequences(
    changes: Sequence[Mapping[str, Any]], sizes: Mapping[str, int], seed: int
) -> dict[str, Indices]:
    """Return, for each dataset, the indices of the sequences that are still unread in the current epoch.

    `changes` has one record for each time that clusters were added to or removed from the run. The result describes
    the moment of the last change.

    A sequence counts as unread if another sequence of its dataset was read more often. The least-read come first.
    """
    reads = {name: np.zeros(size, dtype=np.int32) for name, size in sizes.items()}
    unread: dict[str, Indices] = {}
    starts: Mapping[str, int] = {}
    for number, change in enumerate(changes):
        for cluster in change["before"]:
            order = SampleOrder(Split(**change["data_split"]), cluster, sizes, seed, unread, number)
            order.count_reads(change["positions"][cluster] - starts.get(cluster, 0), reads)
        starts = change["positions"]
        for name, counts in reads.items():
            behind = np.flatnonzero(counts < counts.max())
            behind = behind[permutation(len(behind), seed, name, "change", number)]
            unread[name] = behind[np.argsort(counts[behind], kind="stable")]
    return unread


def mixture_schedule(
    weights: Sequence[float | Fraction],
) -> tuple[npt.NDArray[np.int64], npt.NDArray[np.int64]]:
    """Build a repeating order for sampling D datasets, in which every prefix matches `weights` to within one sample.

    Tijdeman's algorithm ("The chairman assignment problem", 1980), which bounds the deviation of every dataset
    after every n samples by 1 - 1/(2D - 2). Weights that need a period above 10,000 are rounded.

    Args:
        weights: one non-negative weight per dataset, not all zero.

    Returns:
        For a period of P samples: the index of the dataset at each position, shape [P], and each dataset's sample count
        before each position, shape [P + 1, D].
    """
    return _schedule(tuple(Fraction(str(weight)) for weight in weights))


@cache  # Datasets and clusters often share their weights, and a long period is slow to build.
def _schedule(exact: tuple[Fraction, ...]) -> tuple[Indices, Indices]:
    total = sum(exact)
    period = math.lcm(*((weight / total).denominator for weight in exact))
    if period > _MAX_PERIOD:
        parts = [max(1, round(weight / total * _MAX_PERIOD)) if weight else 0 for weight in exact]
        period = sum(parts)
    else:
        parts = [int(weight / total * period) for weight in exact]
    active = [domain for domain, part in enumerate(parts) if part]
    schedule = np.zeros(period, dtype=np.int64)
    drawn = np.zeros((period + 1, len(exact)), dtype=np.int64)
    scale = max(2 * len(active) - 2, 1)
    counts = [0] * len(exact)
    for n in range(1, period + 1):
        # Each domain's lag, in units of 1 / (period * scale). Only lagging domains are eligible, and the one that
        # would exceed the bound soonest is chosen.
        behind = {domain: scale * (parts[domain] * n - period * counts[domain]) for domain in active}
        due = {
            domain: Fraction(scale * period - period - lag, parts[domain])
            for domain, lag in behind.items()
            if lag >= period or len(active) == 1
        }
        chosen = min(due, key=lambda domain: (due[domain], domain))
        counts[chosen] += 1
        schedule[n - 1] = chosen
        drawn[n] = counts
    return schedule, drawn


def _array(share: range | Indices) -> Indices:
    return np.arange(share.start, share.stop, share.step) if isinstance(share, range) else share
