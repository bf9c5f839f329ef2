"""Tests that the recorded sweeps match the bundled ones."""

from __future__ import annotations

import pandas as pd
import pytest

from moe_fragment.sweep import Sweep
from tests.train.runs import ROOT

RECORDED = ROOT / "notebooks" / "recorded" / "compression"


@pytest.mark.slow
@pytest.mark.parametrize("name", ["compression", "exchange", "pinned"])
def test_recorded_table_matches_the_bundled_sweep(name: str) -> None:
    sweep = Sweep.load(ROOT / "recipes" / "sweeps" / f"{name}.yaml")
    table = pd.read_csv(RECORDED.with_name(name) / "table.csv")
    assert [*zip(table["run"], table["seed"], strict=True)] == [(job.name, job.seed) for job in sweep.jobs]
    assert set(table["status"]) == {"complete"}
