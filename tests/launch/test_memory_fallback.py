"""The layouts that a recipe tries after running out of device memory, and the file that remembers them."""

import pytest

from moe_fragment.launch.memory_fallback import (
    FallbackFile,
    describe_fallback,
    extend_fallback,
    with_fallback,
)
from moe_fragment.launch.out_of_memory import memory_overrides
from moe_fragment.settings.recipe import Recipe
from tests.launch.test_out_of_memory import (
    ACCUMULATION,
    CHECKPOINTING,
    EXPERT_PARALLEL,
    HALF,
    OFFLOAD,
    SELECTIVE,
    ZERO,
    recipe_with,
)


def all_fallbacks(recipe, cluster="ada", in_model=True):
    overrides = []
    while extended := extend_fallback(recipe, overrides, cluster, in_model=in_model):
        overrides = extended
    return overrides


def test_cheap_changes_come_first_and_the_list_ends():
    activations = [
        f"{ACCUMULATION}2",
        SELECTIVE,
        HALF,
        CHECKPOINTING,
        f"{ACCUMULATION}8",
        f"{ACCUMULATION}20",
    ]
    recipe = recipe_with("train.global_batch_size=40")
    state = all_fallbacks(recipe, in_model=False)
    assert state == [EXPERT_PARALLEL, f"{ZERO}2", f"{ZERO}3"]
    assert all_fallbacks(recipe) == activations + state
    assert describe_fallback(activations) == f"{ACCUMULATION}20 {CHECKPOINTING}"


def test_nothing_that_changes_the_result_is_tried():
    recipe = recipe_with(
        "deepspeed.config.bf16.enabled=false",
        "topology.clusters=[{name: ada, processes: 1, accelerator: h100}]",
    )
    assert all_fallbacks(recipe, in_model=False) == [OFFLOAD]


def test_more_micro_batches_do_not_turn_on_their_overlap():
    recipe = Recipe.load("demo", ["train.gradient_accumulation_steps=1", "train.overlap=auto"])
    assert with_fallback(recipe, [f"{ACCUMULATION}2"]).experts.overlap_forward_backward
    changed = with_fallback(recipe, extend_fallback(recipe, [], recipe.fleet().names[0], in_model=True))
    assert changed.train.gradient_accumulation_steps == 2
    assert not changed.experts.overlap_forward_backward
    assert changed.dump() == recipe.dump()


def test_file_applies_to_a_longer_run_but_not_to_other_settings_or_devices(tmp_path):
    FallbackFile(recipe_with(), tmp_path).write([CHECKPOINTING])
    assert FallbackFile(recipe_with("train.steps=9"), tmp_path).read() == [CHECKPOINTING]
    assert FallbackFile(recipe_with("train.global_batch_size=4"), tmp_path).read() == []
    assert FallbackFile(recipe_with(accelerator="h200"), tmp_path).read() == []


@pytest.mark.parametrize(("old", "new"), [("]}", ""), ("true", "maybe"), ("overrides", "other"), ("=", "")])
def test_damaged_file_counts_as_empty(tmp_path, old, new):
    file = FallbackFile(recipe_with(), tmp_path)
    file.write([CHECKPOINTING])
    file.path.write_text(file.path.read_text().replace(old, new))
    assert file.read() == []


def test_advice_omits_what_was_tried(tmp_path):
    recipe = recipe_with(f"out={tmp_path}")
    FallbackFile(recipe, recipe.run_directory / "ada").write(all_fallbacks(recipe))
    assert memory_overrides(recipe, "ada", in_step=True) == []
