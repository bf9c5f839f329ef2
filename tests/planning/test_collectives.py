"""All-reduces measured over delayed links, and what the planner's terms say to them now."""

from __future__ import annotations

import statistics
from typing import Any

import pytest

from benchmarks.fleet import read_rows
from benchmarks.planning import collectives


@pytest.fixture(scope="module")
def shipped() -> list[dict[str, Any]]:
    """The measurements in docs/data, predicted anew."""
    return [row | collectives.predict(row) for row in read_rows(collectives.DATA)]


@pytest.mark.parametrize("ranks", ["1", "2"], ids=["ring", "hierarchical"])
def test_what_links_limit_is_predicted(shipped: list[dict[str, Any]], ranks: str) -> None:
    errors = [abs(row["error"]) for row in shipped if row["ranks"] == ranks and collectives.by_links(row)]
    assert len(errors) >= 10
    assert statistics.median(errors) <= 0.05
    assert max(errors) <= 0.15


def test_the_page_shows_it(shipped: list[dict[str, Any]]) -> None:
    page = (collectives.fleet.ROOT / "docs" / "experiments" / "predictions.md").read_text()
    for part in collectives.render(shipped).split("\n\n"):
        assert part in page
