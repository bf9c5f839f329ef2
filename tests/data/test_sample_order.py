"""The sample order is cheap to compute, and repeats no sample after the cluster list changes."""

from __future__ import annotations

import tracemalloc
from collections import Counter
from dataclasses import asdict
from typing import Any
from unittest import mock

import numpy as np
import pytest
from torch.utils.data import DataLoader

from moe_fragment.data import sample_order
from moe_fragment.data.corpus import permutation
from moe_fragment.data.feistel_order import FeistelOrder, permute
from moe_fragment.data.loader import SeekableLoader
from moe_fragment.data.sample_order import SampleOrder, Split, unread_sequences
from tests.isolated import in_child


def record(
    changes: list[dict[str, Any]], read: dict[str, int], split: dict[str, Any], after: list[str]
) -> None:
    start = changes[-1]["positions"] if changes else {}
    positions = {name: start.get(name, 0) + read.get(name, 0) for name in "abc"}
    changes.append({"before": [*read], "after": after, "positions": positions, "data_split": split})


@pytest.mark.parametrize("epochs", [0, 2])
@pytest.mark.parametrize("rates", [[], ["1", "3/2", "2"]])
def test_new_clusters_finish_the_epoch_exactly(epochs: int, rates: list[str]) -> None:
    """The clusters progress unevenly, and change twice within an epoch. One further epoch follows."""
    sizes, seen, changes = {"x": 120, "y": 60}, Counter[tuple[str, int]](), list[dict[str, Any]]()
    phases = [{"a": 90 * epochs + 30, "b": 90 * epochs + 6}, {"a": 9, "b": 0, "c": 27}, {"c": 144, "a": 144}]
    for number, read in enumerate(phases):
        split = Split(
            {name: {"x": 2.0, "y": 1.0} for name in read}, {}, {"x": rates} if rates and number == 1 else {}
        )
        unread = unread_sequences(changes, sizes, 3)
        for name, count in read.items():
            seen.update(map(SampleOrder(split, name, sizes, 3, unread, number).locate, range(count)))
        assert max(seen.values()) == epochs + 1 + (number == 2)
        record(changes, read, asdict(split), [])
    assert seen == {(name, index): epochs + 2 for name, size in sizes.items() for index in range(size)}


def test_each_of_many_datasets_is_shuffled_once_per_epoch() -> None:
    sizes = dict.fromkeys(map(str, range(17)), 50)
    with mock.patch.object(sample_order, "permutation", wraps=permutation) as shuffle:
        order = SampleOrder(Split({"a": dict.fromkeys(sizes, 1.0)}, {}, {}), "a", sizes, 0, {}, 0)
        assert len(set(map(order.locate, range(17 * 100)))) == 17 * 50
    assert shuffle.call_count == 17 * 2


@pytest.mark.parametrize("size", [1, 2, 3, 255, 256, 257, 1000])
def test_the_feistel_network_is_a_permutation(size: int) -> None:
    assert sorted(permute(index, size, "key") for index in range(size)) == [*range(size)]


def test_feistel_epochs_are_uncorrelated() -> None:
    order = FeistelOrder(Split({"a": {"x": 1.0}}, {}, {}), "a", "x", 2000, 0, [])
    first, second = np.reshape([*map(order.index, range(4000))], (2, -1))
    assert np.abs(np.corrcoef([np.arange(2000), first, np.roll(first, 1), second]) - np.eye(4)).max() < 0.1
    assert first[:4].tolist() == [1005, 632, 976, 160], "stored runs depend on this order"


@pytest.mark.parametrize("epochs", [0, 2])
@pytest.mark.parametrize("rates", [[], ["1", "3/2", "2"], ["1", "0", "2"]])
def test_new_clusters_finish_a_feistel_epoch_exactly(epochs: int, rates: list[str]) -> None:
    seen, changes = Counter[int](), list[dict[str, Any]]()
    phases = [{"a": 90 * epochs + 30, "b": 90 * epochs + 6}, {"a": 9, "b": 0, "c": 27}, {"c": 54, "a": 54}]
    for number, read in enumerate(phases):
        split = Split({name: {"x": 2.0, "y": 1.0} for name in read}, {}, {"x": rates} if number == 1 else {})
        for name, count in read.items():
            seen.update(map(FeistelOrder(split, name, "x", 120, 3, changes).index, range(count * 2 // 3)))
        record(changes, read, asdict(split), [])
    assert seen == dict.fromkeys(range(120), epochs + 1)


def test_a_trillion_sequences_need_no_table_even_after_a_change() -> None:
    split = Split({name: {"x": 1.0} for name in "ab"}, {"x": ["3", "2"]}, {"x": ["1", "2"]})
    changes: list[dict[str, Any]] = []
    record(changes, {"a": 10**11, "b": 10**9}, asdict(split), [])

    def peak_bytes() -> int:
        tracemalloc.start()
        assert len({*map(FeistelOrder(split, "b", "x", 10**12, 0, changes).index, range(50))}) == 50
        return tracemalloc.get_traced_memory()[1]

    assert in_child(peak_bytes) < 1_000_000


def test_a_data_loader_continues_behind_the_samples_that_were_read() -> None:
    phases, seen, changes = (
        [{"a": 3, "b": 2}, {"a": 1, "b": 2, "c": 2}, {"c": 4, "a": 1}],
        [],
        list[dict[str, Any]](),
    )
    dataset: Any = range(30)
    for shares, following in zip(phases, [*phases[1:], {}], strict=True):
        for index, (name, share) in enumerate(shares.items()):
            loader = SeekableLoader(
                DataLoader(dataset, shuffle=True), shares=[*shares.values()], cluster=index, seed=0
            )
            if changes:
                loader.continue_after(changes)
            start = changes[-1]["positions"][name] if changes else 0
            seen += loader.read(start, 2 * share, [(0, 2 * share)])[0].tolist()
        record(changes, {name: 2 * share for name, share in shares.items()}, loader.split, [*following])
    assert sorted(seen) == [*dataset]
