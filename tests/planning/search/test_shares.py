"""Tests the proportional split of sequences and experts."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from moe_fragment.planning.search.shares import split, split_experts

WEIGHTS = st.lists(st.floats(0.01, 100), min_size=1, max_size=9)


@given(st.integers(0, 5000), WEIGHTS)
def test_split_is_complete_and_proportional(total: int, weights: list[float]) -> None:
    result = split(total, weights)
    assert sum(result) == total
    for count, weight in zip(result, weights, strict=True):
        assert abs(count - total * weight / sum(weights)) <= 1 + 1e-9 * total


@given(st.integers(0, 5000), WEIGHTS, st.integers(1, 64))
def test_split_prefers_multiples(total: int, weights: list[float], quantum: int) -> None:
    result = split(total, weights, [quantum] * len(weights))
    assert sum(result) == total
    assert min(result) >= 0
    if total % quantum == 0 and total >= quantum * len(weights):
        assert sum(count % quantum for count in result) <= quantum * (len(weights) - 1)


@pytest.mark.parametrize(
    ("replicated", "expected"), [(0.0, ((12, 4), 0)), (0.5, ((6, 2), 8)), (1.0, ((0, 0), 16))]
)
def test_split_experts(replicated: float, expected: tuple[tuple[int, ...], int]) -> None:
    assert split_experts(16, [3.0, 1.0], replicated) == expected


def test_one_cluster_holds_everything() -> None:
    assert split_experts(16, [3.0], 1.0) == ((16,), 0)


def test_minimum_share_is_taken_from_the_largest() -> None:
    assert split(10, [1.0, 1000.0, 0.0], least=1) == (1, 8, 1)
    assert split(8, [1.0, 1.0], [4, 4], least=1) == (4, 4)
    assert split(3, [1.0, 1e9, 1e9], least=1) == (1, 1, 1)
