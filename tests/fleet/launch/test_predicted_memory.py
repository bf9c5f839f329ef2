"""`launch --dry-run` predicts the peak memory of real runs. The benchmark also runs a model ten times as large."""

import pytest

from benchmarks.planning.memory import MERGES, STRATEGIES, TOLERANCE, measure


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("strategy", STRATEGIES)
def test_dry_run_predicts_peak_memory(strategy: str) -> None:
    row = measure("20M", strategy)
    print("MEMORY", row)
    assert row["merges"] >= MERGES
    assert abs(row["error"]) <= TOLERANCE, row
