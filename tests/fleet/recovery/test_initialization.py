"""A rank computes only the initial weights that it needs, and the results do not depend on that."""

from __future__ import annotations

import contextlib
import shutil
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch

from moe_fragment.checkpoint.format import Checkpoint
from moe_fragment.run_directory import checkpoint_path, read_manifest, write_manifest
from tests.fleet.harness import Fleets, Rank
from tests.fleet.recovery.test_resume import assert_same_bits, copy_run_until
from tests.train.runs import EVERYWHERE, recipe_for, run_on, state_of

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240)]
LARGE = {"vocab_size": 601, "moe_intermediate_size": 96}
"""Makes the embeddings and experts large enough for deferred initialization."""


def count_drawn(rank: Rank, recipe: dict[str, Any], last: int, expects_checkpoint: bool = False) -> int:
    """Train and save step `last`. Return the number of deferred initial weights that this rank computed."""
    from moe_fragment.models.meta_init import _History

    expect = mock.patch("moe_fragment.building.builder.latest_manifest", return_value=(Path(), {"step": 1}))
    with (
        mock.patch.object(_History, "fill", autospec=True, side_effect=_History.fill) as fill,
        expect if expects_checkpoint else contextlib.nullcontext(),
        run_on(rank, recipe) as run,
    ):
        while run.fleet.progress.step < last:
            run.step()
        run.fleet.save_checkpoint()
    return sum(len(part) for call in fill.call_args_list for _, part in call.args[1])


def test_zero3_ranks_share_the_draw_and_a_resume_draws_nothing(fleets: Fleets, tmp_path: Path) -> None:
    fleet = fleets(2, 1)
    plain, split = (
        recipe_for(tmp_path, name=zero, zero=zero, config=LARGE) for zero in ("zero1-bf16", "zero3-bf16")
    )
    (whole, _), _ = fleet.run(count_drawn, plain, 0)
    assert whole > 0
    assert fleet.run(count_drawn, split, 0) == [[whole // 2] * 2, [whole]]
    assert_same_bits(state_of(tmp_path, split, 0), state_of(tmp_path, plain, 0))
    resumed = copy_run_until(tmp_path, split, 0, "resumed")
    fleet.run(count_drawn, split, 2)
    fleet.run(count_drawn, resumed, 1)
    assert fleet.run(count_drawn, resumed, 2) == [[0, 0], [0]]
    assert_same_bits(state_of(tmp_path, resumed, 2), state_of(tmp_path, split, 2))


@pytest.mark.parametrize(
    ("sync", "zero", "last"),
    [({"strategy": "diloco"}, "zero3-bf16", 3), ({"strategy": "decoupled", "fragments": 2}, "zero1-fp32", 0)],
)
def test_run_starts_from_initial_weights_if_no_checkpoint_applies(
    fleets: Fleets, tmp_path: Path, sync: dict[str, Any], zero: str, last: int
) -> None:
    sections = {**EVERYWHERE, "sync": {**sync, "every": 2}}
    plain = recipe_for(tmp_path, name="plain", model="qwen3", zero=zero, config=LARGE, sections=sections)
    late = {**plain, "name": "late"}
    fleets(2, 1).run(count_drawn, plain, last)
    fleets(2, 1).run(count_drawn, late, last, True)
    assert_same_bits(state_of(tmp_path, late, last), state_of(tmp_path, plain, last))


def test_experts_without_a_usable_checkpoint_get_their_initial_weights(
    fleets: Fleets, tmp_path: Path
) -> None:
    fleet, recipe = fleets(2, 1), recipe_for(tmp_path, config=LARGE)
    fleet.run(count_drawn, recipe, 0)
    initial = state_of(tmp_path, recipe, 0)
    fleet.run(count_drawn, recipe, 1)
    shutil.rmtree(tmp_path / "run" / "ada" / "checkpoints")
    shutil.rmtree(checkpoint_path(tmp_path / "run" / "bob", 0))
    path = checkpoint_path(tmp_path / "run" / "bob", 1)
    write_manifest(path, {**read_manifest(path)[0], "absent": ["ada"], "first_saved_steps": {}})
    fleet.run(count_drawn, recipe, 1, True)
    restored = Checkpoint(checkpoint_path(tmp_path / "run" / "ada", 1))
    experts = {name: size for name, size in restored.manifest.sizes.items() if "#" in name}
    assert experts
    for name, size in experts.items():
        assert torch.equal(restored.read("weight", name, 0, size), initial[f"ada weight {name}"])


def preloaded_step(rank: Rank, recipe: dict[str, Any]) -> int | None:
    """Return the step of the local checkpoint with which this cluster would rejoin."""
    with run_on(rank, recipe) as run:
        loaded = run.fleet._loop.policy._rejoin._preload()
    return loaded.step if loaded else None


def test_initial_weights_of_an_interrupted_restore_do_not_replace_a_backup(
    fleets: Fleets, tmp_path: Path
) -> None:
    fleet, recipe, run = fleets(2, 1), recipe_for(tmp_path), tmp_path / "run"
    fleet.run(count_drawn, recipe, 0)
    assert fleet.run(preloaded_step, recipe) == [[None, None], [None]]
    fleet.run(count_drawn, recipe, 1)
    expected = state_of(tmp_path, recipe, 1)
    del expected["bob random rank-00000"]
    shutil.rmtree(checkpoint_path(run / "ada", 0))
    shutil.move(checkpoint_path(run / "bob", 1), checkpoint_path(run / "ada" / "copies" / "bob", 1))
    assert fleet.run(preloaded_step, recipe) == [[1, 1], [1]]
    assert_same_bits(state_of(tmp_path, recipe, 1), expected)
