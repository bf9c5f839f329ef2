"""Tests the comparison of pinned and replicated experts at equal time."""

import math

import pandas as pd
import pytest

from benchmarks.architecture.equal_time import CANDIDATES, EARLY, FINAL, PINNED, REPLICATED, time_share
from benchmarks.architecture.variants import SITES
from moe_fragment.planning.cost_model.parameters import count


def test_each_site_trains_about_as_many_parameters_with_every_candidate():
    sizes = []
    for candidate in CANDIDATES.values():
        counts = count(candidate.design.shape)
        sizes.append(counts.trunk + counts.experts / (SITES if candidate.side == PINNED else 1))
    assert max(sizes) < 1.05 * min(sizes)


def test_time_share_is_interpolated_between_the_pinned_runs():
    rows = [
        {"stage": stage, "side": side, "time_s": time_s, "loss": 5 - 0.3 * math.log(speed * time_s)}
        for stage, side, speed, time_s in (
            (FINAL, PINNED, 1.25, 610),
            (EARLY, PINNED, 1.25, 400),
            (FINAL, REPLICATED, 1, 590),
        )
    ]
    assert time_share(pd.DataFrame(rows)) == pytest.approx(0.8)
