"""The predicted traffic and memory of `exchange: replicas` against a real run."""

import pytest
import yaml

from moe_fragment.observe import RunLog
from moe_fragment.observe.layout import REPLICA_BYTES
from moe_fragment.train.preflight.dry_run import dry_run_report
from tests.train.runs import recipe_for, train


@pytest.mark.slow
def test_dry_run_predicts_traffic_and_replica_memory(fleets, tmp_path):
    sync = {"strategy": "diloco", "every": 10}
    experts = {"exchange": "replicas", "replica_refresh_every": 2}
    recipe = recipe_for(
        tmp_path,
        sizes=(1, 1),
        model="qwen3",
        config={"moe_intermediate_size": 256},
        steps=45,
        sections={"sync": sync, "experts": experts},
    )
    fleets(1, 1).run(train, recipe)
    path = tmp_path / "recipe.yaml"
    path.write_text(yaml.safe_dump(recipe))
    report, log = dry_run_report(path), RunLog(tmp_path / "run")
    held = log.steps.groupby("cluster", observed=True)[REPLICA_BYTES].max()
    assert [cluster["replica_bytes"] for cluster in report["clusters"]] == list(held)
    sent = log.wan_bytes()[3:43, ..., 0]  # without the initial transfer
    for cluster, link in enumerate(report["links"]):
        # A background update may be logged one step late, which is 2.5 % of this window.
        assert link["bytes_per_step"] == pytest.approx(sent[:, cluster].sum() / 40, rel=0.04)
