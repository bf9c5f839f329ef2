"""A run whose files are corrupted between attempts resumes from the intact ones with unchanged results."""

from __future__ import annotations

from pathlib import Path

import pytest

from moe_fragment.observe import RunLog
from tests.damage import DAMAGES, damage, unpickle_markers
from tests.fleet.harness import Fleets
from tests.fleet.recovery.test_resume import assert_same_bits, copy_run_until
from tests.train.runs import recipe_for, state_of, train

FILES = (
    "ada/checkpoints/step-00000004/manifest.json",
    "bob/checkpoints/step-00000003/rank-00000.safetensors",
    "ada/schema.json",
    "ada/metrics.jsonl",
    "ada/events.jsonl",
    "ada/wan.bin",
    "ada/recipe.yaml",
    "ada/topology.yaml",
    "ada/placement.json",
)
SHIFTS = (0, 4, 7)
"""Offsets between the corruption kinds of successive files. Each reader's own tests cover every kind."""


@pytest.mark.timeout(240)
def test_run_resumes_despite_corrupt_files(fleets: Fleets, tmp_path: Path) -> None:
    recipe = recipe_for(tmp_path, name="whole", steps=4, checkpoint_every=1, keep_checkpoints=4)
    fleet = fleets(2, 1)
    fleet.run(train, recipe)
    expected = state_of(tmp_path, recipe, 4)
    kinds = [how for how in DAMAGES if how != "directory"]
    for shift in SHIFTS:
        attempt = copy_run_until(tmp_path, recipe, 4, f"damaged-{shift}")
        for number, file in enumerate(FILES):
            damage(tmp_path / attempt["name"] / file, kinds[(number + shift) % len(kinds)])
        for cached in (tmp_path / "cache").rglob("*.npy"):
            damage(cached, kinds[shift])
        assert fleet.run(train, attempt) == [[2, 2], [2]]
        assert_same_bits(state_of(tmp_path, attempt, 4), expected)
        log = RunLog(tmp_path / attempt["name"])
        (output, _) = log.events.query("kind == 'went_back'")["message"]
        assert all(f"{attempt['name']}/{file}: " in output for file in FILES[:2])
        assert log.summary()["last_step"] == 4
    assert not unpickle_markers(tmp_path)
