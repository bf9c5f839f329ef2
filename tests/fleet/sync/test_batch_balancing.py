"""Automatic batch balancing: all ranks agree on the shares, and every sequence is read once."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from moe_fragment.checkpoint.format import Checkpoint
from moe_fragment.observe import RunLog
from moe_fragment.run_directory import checkpoint_path
from tests.fleet.harness import Fleets
from tests.fleet.recovery.test_cluster_loss import events
from tests.train.runs import EVERYWHERE, recipe_for, train_at_paces

LOCAL_UPDATES = {"sync": {"strategy": "diloco", "every": 4}, **EVERYWHERE}


@pytest.mark.timeout(240)
@pytest.mark.parametrize("sections", [{}, LOCAL_UPDATES], ids=["all-reduce", "diloco"])
def test_shares_follow_throughput_and_survive_a_restart(
    fleets: Fleets, tmp_path: Path, sections: dict[str, Any]
) -> None:
    fleet = fleets(2, 1)
    recipe = recipe_for(
        tmp_path,
        name="uneven",
        model="qwen3",
        sections=sections,
        global_batch_size=8,
        steps=16,
        shares="auto",
    )
    assert fleet.run(train_at_paces, recipe, [0.1, 0.1]) == [[0, 0], [0]]
    log = RunLog(tmp_path / "uneven")
    tokens = log.steps.pivot_table(index="step", columns="cluster", values="tokens", observed=True)
    length = int(tokens.iloc[0].sum()) // 8
    assert (tokens.sum(axis=1) == 8 * length).all()
    assert (tokens.iloc[0] // length).tolist() == [5, 3], "by ranks"
    assert (tokens.iloc[-1] // length).tolist() == [4, 4]

    longer = {**recipe, "train": {**recipe["train"], "steps": 32}}
    assert fleet.run(train_at_paces, longer, [0.3, 0.1]) == [[16, 16], [16]]
    tokens = RunLog(tmp_path / "uneven").steps.pivot_table(
        index="step", columns="cluster", values="tokens", observed=True
    )
    assert (tokens.iloc[-1] // length).tolist() == [2, 6]
    assert events(tmp_path, "uneven", "shares")
    read = {"ada": int(tokens["ada"].sum()) // length, "bob": int(tokens["bob"].sum()) // length}
    for name, count in read.items():
        manifest = Checkpoint(checkpoint_path(tmp_path / "uneven" / name, 32)).manifest
        assert manifest.consumed == count
        assert manifest.consumed_by == read
        assert manifest.paces.keys() == {"ada", "bob"}
