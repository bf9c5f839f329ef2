"""Tests the screening of shortcuts and 4-bit tokens."""

import math

import pandas as pd
import pytest

from benchmarks.architecture import extra_steps
from tests.train.runs import load, recipe_for


def test_extra_steps_follow_from_the_slope_of_the_plain_runs():
    def loss(steps, seed):
        return 5 + seed - 0.3 * math.log(steps)

    rows = [
        {"variant": variant, "seed": seed, "steps": steps, "loss": loss(steps / slowdown, seed)}
        for variant, slowdown in {"plain": 1.0, "shortcut-4": 1.05}.items()
        for seed in range(3)
        for steps in (400, 500, 1600, 2000)
    ]
    results = extra_steps.compare(pd.DataFrame(rows))
    assert [result["steps"] for result in results] == list(extra_steps.LENGTHS)
    assert [result["extra"].mean for result in results] == pytest.approx([5.0, 5.0])


@pytest.mark.slow
def test_branches_equal_separate_runs(tmp_path):
    fields = recipe_for(
        tmp_path, model="shortcut", optimizer="muon", schedule="wsd", warmup_steps=2, steps=20
    )
    fields["data"]["eval_sequences"] = 4
    recipe = load(fields)
    separate = {steps: dict(extra_steps.train_branches(recipe, [steps]))[steps] for steps in (10, 20)}
    assert dict(extra_steps.train_branches(recipe, [10, 20])) == separate
    assert separate[20] < separate[10]
    ((_, rounded),) = extra_steps.train_branches(recipe, [10], rounds_tokens=True)
    assert rounded != separate[10]
    assert rounded == pytest.approx(separate[10], rel=0.02)
