"""No sample is repeated after the cluster list changes."""

from __future__ import annotations

from collections import Counter
from dataclasses import asdict
from typing import Any

import pytest
from torch.utils.data import DataLoader

from moe_fragment.data.loader import SeekableLoader
from moe_fragment.data.sample_order import SampleOrder, Split, unread_sequences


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
