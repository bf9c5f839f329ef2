"""The sample order of a large dataset, computed one sample at a time in constant memory.

All epochs form one endless list, and each epoch is shuffled by a Feistel network. The clusters take entries of this
list in a repeating pattern. After clusters are added or removed, the unread entries form the new list.
"""

from __future__ import annotations

import hashlib
from bisect import bisect_left, bisect_right
from collections.abc import Mapping, Sequence
from fractions import Fraction
from typing import Any, NamedTuple

import numpy as np

from moe_fragment.data.corpus import stable_hash
from moe_fragment.data.sample_order import SampleOrder, Split, mixture_schedule

MIN_SEQUENCES = 1 << 18
"""The dataset size from which this order applies. Stored runs depend on the value."""
_ROUNDS = 6


class _Pattern(NamedTuple):
    """The list entries that one cluster takes: those at `offsets` within every `period` entries."""

    offsets: Sequence[int]
    period: int

    def position(self, number: int) -> int:
        cycle, phase = divmod(number, len(self.offsets))
        return cycle * self.period + self.offsets[phase]

    def count_before(self, position: int) -> int:
        cycle, phase = divmod(position, self.period)
        return cycle * len(self.offsets) + bisect_left(self.offsets, phase)


class FeistelOrder:
    """The order in which `cluster` reads the `size` training sequences of the dataset named `domain`.

    `changes` comes from `Progress.topology_changes`. It records how far every cluster had read whenever clusters were
    added or removed.
    """

    def __init__(
        self,
        split: Split,
        cluster: str,
        domain: str,
        size: int,
        seed: int,
        changes: Sequence[Mapping[str, Any]],
    ) -> None:
        self._size, self._key = size, stable_hash(seed, domain)
        patterns = _patterns(split, domain, after_change=bool(changes))
        self._pattern = patterns[cluster]
        if not self._pattern.offsets:  # A cluster with a batch share of 0 may still be asked for samples.
            self._pattern = _Pattern([[*patterns].index(cluster)], len(patterns))
        self._reads: list[list[tuple[_Pattern, int]]] = []
        starts: Mapping[str, int] = {}
        for number, change in enumerate(changes):
            before, reads = Split(**change["data_split"]), []
            for name, pattern in _patterns(before, domain, after_change=number > 0).items():
                samples = change["positions"][name] - starts.get(name, 0)
                reads.append(
                    (pattern, SampleOrder(before, name, {}, seed, {}, number).drawn_before(samples, domain))
                )
            self._reads.append(reads)
            starts = change["positions"]

    def index(self, drawn: int) -> int:
        """Return the index of the next sequence, if the cluster has read `drawn` since the last topology change."""
        position = self._pattern.position(drawn)
        for reads in reversed(self._reads):
            position = _unread_position(position, reads)
        epoch, position = divmod(position, self._size)
        return permute(position, self._size, f"{self._key} {epoch}")


def permute(index: int, size: int, key: str) -> int:
    """Return element `index` of the pseudorandom permutation of `range(size)` that `key` selects."""
    bits = (size.bit_length() + 1) // 2
    mask = (1 << bits) - 1
    # Cycle walking: the network permutes a range of at most 4 * size, so repeat until the result fits.
    while True:
        left, right = index >> bits, index & mask
        for number in range(_ROUNDS):
            digest = hashlib.blake2b(f"{key} {number} {right}".encode(), digest_size=8).digest()
            left, right = right, left ^ (int.from_bytes(digest) & mask)
        index = (left << bits) | right
        if index < size:
            return index


def _patterns(split: Split, domain: str, *, after_change: bool) -> dict[str, _Pattern]:
    users = [name for name, weights in split.mixtures.items() if weights.get(domain)]
    rates = (split.rates_after_change if after_change else split.rates).get(domain)
    owners = mixture_schedule([*map(Fraction, rates)])[0] if rates else np.arange(len(users))
    return {
        name: _Pattern(np.flatnonzero(owners == user).tolist(), len(owners))
        for user, name in enumerate(users)
    }


def _unread_position(number: int, reads: Sequence[tuple[_Pattern, int]]) -> int:
    """Return the position of the `number`-th unread list entry. `reads` has each cluster's entries and read count."""

    def unread_through(position: int) -> int:
        return position + 1 - sum(min(pattern.count_before(position + 1), count) for pattern, count in reads)

    return bisect_right(range(number + sum(count for _, count in reads)), number, key=unread_through)
