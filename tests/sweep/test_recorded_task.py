"""The manual shows the recorded results of the task benchmark."""

import pytest

from benchmarks.task.run import RECORDED, markdown_table

ROOT = RECORDED.parents[2]


@pytest.mark.parametrize("study", sorted(path.parent.name for path in RECORDED.glob("*/table.csv")))
def test_manual_shows_every_recorded_study(study):
    assert markdown_table(RECORDED / study) in (ROOT / "docs/benchmarks/task.md").read_text()


def test_readme_shows_the_main_study():
    assert markdown_table(RECORDED / "snips") in (ROOT / "README.md").read_text()
