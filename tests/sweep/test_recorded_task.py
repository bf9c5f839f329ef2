"""The manual shows the recorded results of the task benchmark and of the screening."""

import pytest

from benchmarks.sites.screen import RECORDED as SCREENING
from benchmarks.task.run import RECORDED, markdown_table
from moe_fragment.observe.task_results import Estimate
from moe_fragment.viz.data.sites import read_site_results
from moe_fragment.viz.figures.sites import summary

ROOT = RECORDED.parents[2]


@pytest.mark.parametrize("study", sorted(path.parent.name for path in RECORDED.glob("*/table.csv")))
def test_manual_shows_every_recorded_study(study):
    assert markdown_table(RECORDED / study) in (ROOT / "docs/benchmarks/task.md").read_text()


@pytest.mark.parametrize(
    ("values", "expected"),
    [([1.0], "+1.0"), ([1.0, -2.0], "+1.0, -2.0"), ([1.0, 2.0, 3.0], "+2.0 ± 2.5")],
)
def test_an_interval_needs_three_seeds(values, expected):
    assert format(Estimate.of(values), "+.1f") == expected


def test_manual_shows_the_screening_of_sites():
    table = summary(read_site_results(SCREENING))
    manual = (ROOT / "docs/benchmarks/sites.md").read_text()
    for row in (table.headings, *table.rows):
        assert f"| {' | '.join(row)} |" in manual
