"""Cross-cluster dispatch on every k-th step, with local routing on the other steps."""

from __future__ import annotations

from pathlib import Path

import pytest
import yaml

from moe_fragment.observe import RunLog
from moe_fragment.train.preflight.dry_run import dry_run_report
from tests.fleet.harness import Fleets
from tests.fleet.parity.test_parity import assert_matches_single_process
from tests.fleet.recovery.test_resume import assert_same_bits, copy_run_until
from tests.fleet.training import Scenario
from tests.train.runs import losses_of, recipe_for, state_of, train

CASES = {
    "2-fragment": Scenario(model="fragment", accumulation=2, checkpointing=True, exchange_every=2),
    "2-biases-of-a-stock-family": Scenario(model="glm4", exchange_every=2),
    "3-stock-one-local-expert": Scenario(
        sizes=(2, 1), zero="zero3-fp32", layout="uneven", checkpointing=True, exchange_every=3
    ),
    "3-pipeline": Scenario(
        sizes=(2, 2), model="fragment", accumulation=4, partition=(2, 3), exchange_every=3
    ),
}


@pytest.mark.parametrize("name", CASES)
def test_matches_single_process(fleets: Fleets, name: str) -> None:
    """The first step dispatches and the last routes locally, where load is balanced within each cluster."""
    assert_matches_single_process(fleets, CASES[name], f"exchange every {name}")


def test_run_resumes_and_traffic_matches_prediction(fleets: Fleets, tmp_path: Path) -> None:
    """The run stops mid-period. Every token selects an expert on each cluster, so byte counts are exact."""
    recipe = recipe_for(
        tmp_path,
        sizes=(1, 1),
        model="qwen3",
        config={"num_experts_per_tok": 4},
        sections={"experts": {"exchange_every": 3}},
        steps=6,
        eval_every=2,
        checkpoint_every=1,
        keep_checkpoints=6,
    )
    assert fleets(1, 1).run(train, recipe) == [[0], [0]]
    attempt = copy_run_until(tmp_path, recipe, 4, "resumed")
    assert fleets(1, 1).run(train, attempt) == [[4], [4]]
    assert losses_of(tmp_path, attempt) == losses_of(tmp_path, recipe)
    assert_same_bits(state_of(tmp_path, attempt, 6), state_of(tmp_path, recipe, 6))

    log = RunLog(tmp_path / "run")
    sent = log.wan_bytes()[..., 0]
    tokens = sent[..., [log.channels.index(name) for name in ("dispatch", "combine")]].sum(axis=(1, 2, 3))
    assert tokens[[0, 3]].min() > 0
    assert tokens[[1, 2, 4, 5]].max() == 0
    path = tmp_path / "recipe.yaml"
    path.write_text(yaml.safe_dump(recipe))
    framing = log.steps.groupby("cluster", observed=True)["framing_bytes"].sum().to_numpy()
    for cluster, link in enumerate(dry_run_report(path)["links"]):
        crossed = sent[:, cluster].sum() + framing[cluster]
        assert link["bytes_per_step"] == pytest.approx(crossed / 6, rel=0.01)
    assert log.summary()["exchange_every"] == 3
