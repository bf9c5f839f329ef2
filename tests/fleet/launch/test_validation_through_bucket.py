"""The recipe that `init` writes for frozen replicas and a bucket reports a held-out loss while it trains."""

import os
from unittest import mock

import pytest

from moe_fragment.commands.init import write_finetune
from moe_fragment.observe import RunLog
from moe_fragment.settings.recipe import Recipe
from tests.fleet.finetuning import save_base
from tests.fleet.spot import start_command, write_examples


@pytest.mark.slow
def test_held_out_loss_falls_with_frozen_replicas_and_a_bucket(tmp_path):
    data = tmp_path / "examples.jsonl"
    write_examples(data, 170)
    overrides = (
        f"fabric.object_store={tmp_path / 'bucket'}",
        "placement.policy=even",
        "train.learning_rate=3e-3",
    )
    with mock.patch.dict(os.environ):  # the imports set variables that would rule out warm starts
        base = save_base(tmp_path / "base")
        write_finetune(tmp_path / "tune", str(base), str(data), clusters=["cpu", "cpu"], overrides=overrides)
    recipe = Recipe.load(tmp_path / "tune")
    assert recipe.experts.exchange == "replicas"

    launch = start_command(tmp_path, "launch", "tune", preload=())
    assert launch.wait() == 0, launch.output
    log = RunLog(tmp_path / "runs" / "tune")
    losses = log.evaluations.groupby("step")["loss"].mean()
    assert list(losses.index) == [recipe.train.eval_every, log.steps["step"].max()]
    assert losses.max() < 0.8 * log.steps["loss"].iloc[0]
