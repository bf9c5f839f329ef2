"""Tests the all-reduce model against recorded measurements over delayed links."""

from __future__ import annotations

import statistics
from typing import Any

import pytest

from benchmarks.fleet import read_rows
from benchmarks.planning import collectives


@pytest.fixture(scope="module")
def shipped() -> list[dict[str, Any]]:
    """Return the recorded measurements with current predictions."""
    return [row | collectives.predict(row) for row in read_rows(collectives.DATA)]


@pytest.mark.parametrize("ranks", ["1", "2"], ids=["ring", "hierarchical"])
def test_link_bound_all_reduces_are_predicted(shipped: list[dict[str, Any]], ranks: str) -> None:
    errors = [abs(row["error"]) for row in shipped if row["ranks"] == ranks and collectives.by_links(row)]
    assert len(errors) >= 10
    assert statistics.median(errors) <= 0.05
    assert max(errors) <= 0.15


def test_manual_shows_the_current_errors(shipped: list[dict[str, Any]]) -> None:
    page = (collectives.fleet.ROOT / "docs" / "benchmarks" / "planner.md").read_text()
    assert collectives.render(shipped).split("\n\n")[-1] in page
