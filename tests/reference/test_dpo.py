"""DPO with LoRA teaches the reference model a preference, on two clusters that each hold half of its experts."""

import math

import pytest

from benchmarks.train.finetune import preference_overrides
from moe_fragment import RunLog
from tests.reference.test_finetune import LIMIT_S, run

pytestmark = [pytest.mark.reference, pytest.mark.timeout(LIMIT_S)]


def test_held_out_preference_accuracy_rises(tmp_path):
    """Every answer is chosen for one question and rejected for others, so its wording alone does not help."""
    schedule = [
        "train.epochs=0.96",
        "train.global_batch_size=4",
        "train.eval_every=4",
        "train.learning_rate=5e-4",
    ]
    command = run(tmp_path, "moe-fragment", "launch", "finetune", *preference_overrides(tmp_path), *schedule)
    assert "preference_accuracy" in command.output
    log = RunLog(tmp_path / "runs/finetune")
    assert log.steps["remote_pairs"].min() > 0
    assert log.steps["loss"].iloc[0] == pytest.approx(math.log(2), abs=1e-5)
    first = log.evaluations.iloc[0]
    last = log.evaluations.iloc[-1]
    assert last["metric_preference_accuracy"] > first["metric_preference_accuracy"]
    assert last["metric_preference_accuracy"] >= 0.8
    assert last["metric_reward_margin"] > max(0, first["metric_reward_margin"])
