"""Spikes are found in bursts too, whereas ordinary noise and lasting changes are trained on."""

import random
from pathlib import Path

import pytest

from moe_fragment.checkpoint.progress import Progress
from moe_fragment.observe import RunLog
from moe_fragment.runtime.spike_check import WINDOW_STEPS, SpikeCheck

RECORDED = Path(__file__).parents[2] / "notebooks" / "recorded"


def count_spikes(check, steps, loss=3.0, norm=1.0, tokens=1000, contributors=(0, 1)):
    noise = random.Random(steps)
    return sum(
        bool(
            check.examine(
                loss * noise.lognormvariate(0, 0.03),
                norm * noise.lognormvariate(0, 0.3),
                tokens,
                contributors,
            )
        )
        for _ in range(steps)
    )


@pytest.fixture
def check():
    check = SpikeCheck(Progress(), "data")
    assert count_spikes(check, 2000) == 0
    return check


@pytest.mark.parametrize("change", [{"loss": 6.0}, {"norm": 50.0}])
def test_burst_is_skipped_and_a_lasting_change_is_accepted(check, change):
    assert count_spikes(check, 20, **change) == 20
    assert count_spikes(check, 500, **change) <= WINDOW_STEPS // 4 - 20


@pytest.mark.parametrize("change", [{"contributors": (0,)}, {"tokens": 100}, {"loss": -6.0, "norm": 0.0}])
def test_incomparable_steps_are_not_judged(check, change):
    assert count_spikes(check, 50, **{"loss": 6.0, **change}) == 0


@pytest.mark.parametrize("run", ["three-clusters", "eventful", "example/four-sites"])
def test_recorded_runs_lose_no_step(run):
    for _, steps in (
        RunLog(RECORDED / run).steps.dropna(subset=["loss", "grad_norm"]).groupby("cluster", observed=True)
    ):
        check = SpikeCheck(Progress(), "")
        assert not any(check.examine(row.loss, row.grad_norm, row.tokens, [0]) for row in steps.itertuples())
