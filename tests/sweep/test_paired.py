"""Tests for paired loss comparisons and their confidence intervals."""

from __future__ import annotations

import io
import math
import re
from pathlib import Path

import pandas as pd
import pytest
from rich.console import Console

from moe_fragment.observe.paired_comparison import PairedLoss, paired
from moe_fragment.sweep import build_table, print_table
from moe_fragment.sweep.render import as_json
from tests.sweep.sweeps import fake_run, load

DOCS = Path(__file__).parents[2] / "docs"


@pytest.mark.parametrize(("pairs", "t"), [(2, 12.706), (6, 2.571), (10, 2.262), (40, 2.023)])
def test_interval(pairs: int, t: float) -> None:
    """The expected values come from a table of Student's t distribution."""
    half = t / math.sqrt(pairs - 1)
    found = PairedLoss(dict(enumerate([2.0, 4.0] * (pairs // 2))))
    assert found.interval == pytest.approx((3 - half, 3 + half), abs=1e-3)


def test_only_equal_seeds_are_compared() -> None:
    """Variance between seeds cancels, and incomplete runs are ignored."""
    losses = {"often": (1.0, 2.0, 4.0, 9.0), "rare": (1.01, 2.02, 4.04, 9.9), "once": (1.0, math.nan)}
    rows = [
        {"run": run, "seed": seed, "status": "failed" if loss == 9.9 else "complete", "eval_loss": loss}
        for run, seen in losses.items()
        for seed, loss in enumerate(seen)
    ]
    assert {name: str(found) for name, found in paired(pd.DataFrame(rows)).items()} == {
        "rare": "+1.00 % (+1.00 to +1.00)"
    }


@pytest.mark.slow
def test_sweep_output_includes_the_paired_comparison(tmp_path: Path) -> None:
    sweep = load(
        tmp_path, seeds=[0, 1], runs=[{"name": "free"}, {"name": "half", "set": {"experts.rows": "half"}}]
    )
    for job, loss in zip(sweep.jobs, (2.0, 4.0, 2.02, 4.04), strict=True):
        fake_run(job, losses=[loss] * 3, trunk_bytes=100)
    table, shown = build_table(sweep), io.StringIO()
    print_table(sweep, table, Console(file=shown))
    assert "Loss above free" in shown.getvalue()
    assert "+1.00, +1.00 %" in shown.getvalue()
    assert as_json(sweep, table)["paired"]["half"]["percent"] == pytest.approx(1.0)
    assert set(table.rows["bytes_per_token"]) == {2 * 7 / (5 * 16)}


@pytest.mark.parametrize("name", ["hundredth", "hundredth-four", "hundredth-narrow"])
def test_documented_100x_compression_matches_the_data(name: str) -> None:
    table = pd.read_csv(DOCS / "data" / f"{name}.csv")
    sent = table.groupby("run")["trunk_bytes"].mean()
    assert sent["exact"] >= 100 * sent["pursuit"]
    for found in paired(table).values():
        assert str(found) in (DOCS / "benchmarks" / "sync.md").read_text()


def test_documented_dispatch_losses_match_the_data() -> None:
    losses = paired(pd.read_csv(DOCS.parent / "notebooks" / "recorded" / "travel" / "table.csv"))
    page = (DOCS / "benchmarks" / "dispatch.md").read_text()
    rows = re.findall(r"^\| ([\w-]+) \|.* \| ([+-][\d.]+ % \(.* to .*\)) \|$", page, flags=re.MULTILINE)
    assert set(rows) == {(name, str(loss)) for name, loss in losses.items()}
