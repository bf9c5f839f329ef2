"""Gathering remote expert weights instead of dispatching tokens."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import pytest
import yaml

from moe_fragment.observe import RunLog
from moe_fragment.train.preflight.dry_run import dry_run_report
from tests.fleet.harness import Fleets
from tests.fleet.parity.test_parity import assert_matches_single_process
from tests.fleet.training import Scenario
from tests.train.runs import losses_of, recipe_for, train

Fetched = partial(Scenario, exchange="weights", steps=4)
CASES = {
    "fragment": Fetched(model="fragment", accumulation=2, checkpointing=True),
    "every-second-step": Fetched(model="glm4", exchange_every=2),
    "zero2-idle-rank": Fetched(sizes=(2, 1), zero="zero2-fp32", layout="reversed", share="idle"),
    "zero3": Fetched(sizes=(2, 1), zero="zero3-fp32", layout="uneven", checkpointing=True),
    "one-has-all": Fetched(sizes=(2, 1), layout="none"),
    "some-replicated": Fetched(sizes=(2, 1), layout="hot"),
    "three": Fetched(sizes=(1, 1, 1), layout="thirds"),
    "pipeline": Fetched(sizes=(2, 2), model="fragment", accumulation=4, partition=(2, 3), checkpointing=True),
    "expert-parallel": Fetched(sizes=(2, 2), parallel=((1.0, 1.0), (1.0, 1.0)), checkpointing=True),
}


@pytest.mark.parametrize("name", CASES)
def test_matches_single_process(fleets: Fleets, name: str) -> None:
    assert_matches_single_process(fleets, CASES[name], f"weights {name}")


@pytest.mark.parametrize(("zero", "error"), [("zero1-fp32", 1e-5), ("zero2-bf16", 2e-2)])
def test_run_matches_token_dispatch_and_predicted_traffic(
    fleets: Fleets, tmp_path: Path, zero: str, error: float
) -> None:
    """Weights are sent once per cluster, regardless of its rank count and of activation checkpointing."""
    losses = []
    for exchange in ("tokens", "weights"):
        sections = {"experts": {"exchange": exchange}, "sync": {"strategy": "local_sgd", "every": 2}}
        config = {"moe_intermediate_size": 1024}
        recipe = recipe_for(tmp_path, name=exchange, zero=zero, config=config, sections=sections, steps=4)
        recipe["model"]["activation_checkpointing"] = True
        fleets(2, 1).run(train, recipe)
        losses.append(losses_of(tmp_path, recipe))
    assert losses[1] == pytest.approx(losses[0], rel=error)
    log = RunLog(tmp_path / "weights")
    assert not log.steps["remote_rows"].any()
    path = tmp_path / "recipe.yaml"
    path.write_text(yaml.safe_dump(recipe))
    for cluster, link in enumerate(dry_run_report(path)["links"]):
        assert link["bytes_per_step"] == pytest.approx(
            log.wan_bytes()[:, cluster, ..., 0].sum() / 4, rel=0.01
        )
