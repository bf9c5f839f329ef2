"""Recomputes the worked examples on the manual's cost model page."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.planning.worked_examples import NUMBERS

PAGE = Path(__file__).parents[2] / "docs" / "concepts" / "planner" / "cost-model.md"
EXAMPLES = {
    title.lower().replace(" ", "-"): " ".join(text.split())
    for title, text in re.findall(r"^\* \*\*(.+?):\*\* (.*(?:\n  .*)*)", PAGE.read_text(), re.MULTILINE)
}


def test_every_example_is_recomputed() -> None:
    assert set(EXAMPLES) == set(NUMBERS)


@pytest.mark.parametrize("title", NUMBERS)
def test_example_shows_the_computed_numbers_in_order(title: str) -> None:
    rest = EXAMPLES[title]
    for number in NUMBERS[title]():
        assert number in rest
        rest = rest.partition(number)[2]
