"""Gathering onto gateways and scattering back in many rounds, between real processes."""

from __future__ import annotations

from unittest import mock

import pytest
import torch

from moe_fragment.sync import CanonicalVector, FlatRun, RailVector
from moe_fragment.sync.sharded import redistribution
from tests.fleet.harness import Fleets, Rank

SIZES = (5, 40, 1, 17, 2, 33, 3)
"""The ranks own ranges of these sizes in turn, so pairs of ranks need different numbers of rounds."""


def round_trip(rank: Rank, round_elements: int) -> None:
    whole = torch.arange(1.0, sum(SIZES) + 1)
    parts = list(whole.split(SIZES)[rank.place.rank :: rank.place.size])
    runs = [FlatRun(int(part[0]) - 1, len(part), flat, 0) for flat, part in enumerate(parts)]
    mirrors = []
    if rank.place.rank:
        mirrors.append(FlatRun(0, SIZES[0], len(parts), 0))
        parts.append(whole[: SIZES[0]])
    with mock.patch.object(redistribution, "ROUND_ELEMENTS", round_elements):
        vector = RailVector(rank.fabric, CanonicalVector({"w": len(whole)}), runs, mirrors=mirrors)
        flats = [part.clone() for part in parts]
        interval = vector.collect(flats)
        assert torch.equal(interval, whole[vector.low : vector.high])
        vector.distribute(-interval, flats)
    assert torch.equal(torch.cat(flats), -torch.cat(parts))


@pytest.mark.parametrize("sizes", [(2, 1), pytest.param((2, 2), marks=pytest.mark.slow)], ids=str)
def test_result_does_not_depend_on_the_round_size(fleets: Fleets, sizes: tuple[int, ...]) -> None:
    for round_elements in (3, 7, 1000):
        fleets(*sizes).run(round_trip, round_elements)
