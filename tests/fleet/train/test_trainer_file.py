"""A DeepSpeed configuration written for the transformers Trainer works unmodified."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.fleet.harness import Fleets
from tests.settings.test_deepspeed import TRAINER
from tests.train.runs import losses_of, recipe_for, train


@pytest.mark.timeout(120)
def test_auto_values_are_filled_from_the_recipe(fleets: Fleets, tmp_path: Path) -> None:
    plain = recipe_for(tmp_path, name="plain", zero="zero3-bf16", steps=2)
    given = {**recipe_for(tmp_path, name="given", steps=2), "deepspeed": {"config": TRAINER}}
    for recipe in (plain, given):
        assert fleets(2, 1).run(train, recipe) == [[0, 0], [0]]
    expected, actual = losses_of(tmp_path, plain), losses_of(tmp_path, given)
    assert actual == pytest.approx(expected, abs=5e-3)
