"""Tests that the recorded sweeps and their documentation figures are reproducible."""

from __future__ import annotations

import importlib.util
from pathlib import Path
from typing import Any

import pandas as pd
import pytest

from moe_fragment.sweep import Sweep
from tests.train.runs import ROOT

DOCS = ROOT / "docs"
RECORDED = ROOT / "notebooks" / "recorded" / "compression"


@pytest.fixture(scope="module")
def script() -> Any:
    """docs/figures/compression.py as a module."""
    spec = importlib.util.spec_from_file_location("figures", DOCS / "figures" / "compression.py")
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


@pytest.mark.slow
@pytest.mark.parametrize("name", ["compression", "exchange", "pinned"])
def test_recorded_table_matches_the_bundled_sweep(name: str) -> None:
    sweep = Sweep.load(ROOT / "recipes" / "sweeps" / f"{name}.yaml")
    table = pd.read_csv(RECORDED.with_name(name) / "table.csv")
    assert [*zip(table["run"], table["seed"], strict=True)] == [(job.name, job.seed) for job in sweep.jobs]
    assert set(table["status"]) == {"complete"}


def test_figures_are_drawn_and_shown(script: Any, tmp_path: Path) -> None:
    drawn = script.draw(RECORDED, tmp_path)
    text = (DOCS / "benchmarks" / "sync.md").read_text(encoding="utf-8")
    for path in drawn:
        assert path.stat().st_size > 10_000
        assert (DOCS / "figures" / path.name).is_file()
        assert f"(../figures/{path.name})" in text
