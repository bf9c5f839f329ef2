"""A restarted rank reads at most 1.2 times what it holds, counting checkpoints and the pretrained model."""

from __future__ import annotations

import shutil
from itertools import chain
from operator import attrgetter
from pathlib import Path
from typing import Any
from unittest import mock

import psutil
import pytest
import torch

from moe_fragment.checkpoint.canonical_state import owned_ranges
from moe_fragment.models import materialize
from moe_fragment.models.pretrained import loading
from moe_fragment.run_directory import checkpoint_path, read_manifest, write_manifest
from tests.fleet.finetuning import LORA, finetune_recipe, save_base
from tests.fleet.harness import Fleets, Rank
from tests.fleet.parity.test_tensor_parallel import with_tensor_parallelism
from tests.fleet.recovery.test_resume import assert_same_bits, copy_run_until
from tests.train.runs import recipe_for, run_on, state_of, train

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240)]
WIDE = {"hidden_size": 256, "moe_intermediate_size": 512}


def read_per_byte_held(rank: Rank, recipe: dict[str, Any]) -> float:
    """Start, and divide the kernel's count of bytes read by the size of this rank's state and frozen weights.

    The pretrained model's fingerprint is not counted. Its sample has a fixed size, which exceeds these models.
    """
    counters, fingerprint, sampled = psutil.Process().io_counters, loading.fingerprint, []

    def counted(tensors: Any) -> str:
        before = counters().read_chars
        result = fingerprint(tensors)
        sampled.append(counters().read_chars - before)
        return result

    before = counters().read_chars
    with mock.patch.object(loading, "fingerprint", counted), run_on(rank, recipe) as run:
        read_bytes: int = counters().read_chars - before - sum(sampled)
        assert run.fleet.progress.step
        state = run.fleet._loop.state
        held = [values for *_, values in chain(owned_ranges(state.shards), state.sync.state_tensors())]
        # Tensor-parallel slices are plain attributes of their modules.
        slices = (attrgetter(name)(state.model) for name in state.model.fragmented.unsplit or ())
        weights = [*state.model.parameters(), *slices]
        held += [getattr(weight, "ds_tensor", weight) for weight in weights if not weight.requires_grad]
        return read_bytes / sum(int(values.nbytes) for values in held)


def ratios_of(fleets: Fleets, recipe: dict[str, Any]) -> list[float]:
    ratios = [*chain(*fleets(2, 1).run(read_per_byte_held, recipe))]
    print("read per byte held:", *(f"{ratio:.3f}" for ratio in ratios))
    return ratios


@pytest.mark.parametrize(
    ("model", "zero"),
    [({}, "zero3-bf16"), (LORA, "zero1-bf16"), (LORA, "zero3-bf16")],
    ids=["full", "lora-zero1", "lora-zero3"],
)
def test_fine_tuning(fleets: Fleets, tmp_path: Path, model: dict[str, Any], zero: str) -> None:
    base = save_base(tmp_path / "base", **{**WIDE, "moe_intermediate_size": 2048})
    recipe = finetune_recipe(tmp_path, base, model, zero=zero, steps=1)
    fleets(2, 1).run(train, recipe)
    assert max(ratios_of(fleets, recipe)) <= 1.2


def test_lora_with_tensor_parallelism(fleets: Fleets, tmp_path: Path) -> None:
    base = save_base(tmp_path / "base", hidden_size=4096, head_dim=64)
    recipe = with_tensor_parallelism(finetune_recipe(tmp_path, base, zero="zero1-bf16", steps=1), stage=1)
    recipe["deepspeed"]["clusters"]["ada"]["bf16"] = {"enabled": True}
    fleets(2, 1).run(train, recipe)
    assert max(ratios_of(fleets, recipe)) <= 1.2


def compare_reads(rank: Rank, base: Path) -> None:
    """Check that shared reads of any size give the weights of plain reads, for all experts and for some."""
    weights = loading.Pretrained(str(base)).open_weights()
    shared = materialize.share_reads(weights, torch.device("cpu"))
    assert shared is not None
    with mock.patch.object(materialize, "_MIN_SHARED_BYTES", 0):
        for name, parameter in weights.model.named_parameters():
            for rows in (None, [4, 1]) if parameter.ndim == 3 else (None,):
                torch.testing.assert_close(shared.read(name, rows), weights.read(name, rows), rtol=0, atol=0)


def test_shared_reads_equal_plain_reads(fleets: Fleets, tmp_path: Path) -> None:
    fleets(2, 1).run(compare_reads, save_base(tmp_path / "base"))


def test_after_an_outage(fleets: Fleets, tmp_path: Path) -> None:
    """Bob still has a checkpoint from before ada joined, at which her experts had their initial weights."""
    fleet, run = fleets(2, 1), tmp_path / "run"
    sections = {"fabric": {"max_expert_staleness": 1}}
    recipe = recipe_for(tmp_path, config=WIDE, sections=sections, steps=2, checkpoint_every=1)
    fleet.run(train, recipe)
    shutil.rmtree(checkpoint_path(run / "ada", 1))
    older = checkpoint_path(run / "bob", 1)
    write_manifest(older, {**read_manifest(older)[0], "absent": ["ada"], "first_saved_steps": {}})
    assert max(ratios_of(fleets, recipe)) <= 1.2

    # If step 2 turns out to be damaged, nothing that ada has loaded from it may remain.
    expected = copy_run_until(tmp_path, recipe, 1, "expected")
    with (checkpoint_path(run / "bob", 2) / "rank-00000.safetensors").open("r+b") as file:
        file.seek(2**20)
        file.write(b"damage")
    for attempt in (recipe, expected):
        assert fleet.run(train, attempt) == [[1, 1], [1]]
    actual, wanted = (state_of(tmp_path, attempt, 2) for attempt in (recipe, expected))
    assert_same_bits(actual, wanted)
