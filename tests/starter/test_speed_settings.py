"""`init` recomputes only as much as memory requires, and compiles only where that repays its time."""

import json
import shlex

import pytest

from moe_fragment.settings.recipe import Recipe
from moe_fragment.train.preflight.review import check_recipe
from tests.starter.workspace import GRANITE, TINY

INIT = ("init", "tune", "--data=chats.jsonl", "--model")
GIVEN_LAYOUT = "deepspeed=zero2-bf16"
LONG = ("train.epochs=null", "train.steps=10000000")
LARGE_BATCH = (GIVEN_LAYOUT, "data.sequence_length=4096", "train.global_batch_size=8", "data.packing=true")


@pytest.mark.parametrize(
    ("overrides", "expected"),
    [
        ((GIVEN_LAYOUT,), False),
        ((GIVEN_LAYOUT, "model.activation_checkpointing=0.5"), 0.5),
        (("deepspeed=zero3-bf16",), True),
    ],
)
def test_given_layout_of_a_tiny_model_recomputes_nothing_unless_required(run, overrides, expected):
    run(*INIT, TINY, "--cluster=H100", *overrides)
    assert Recipe.load("tune").model.activation_checkpointing == expected


def test_given_layout_and_the_review_take_the_lowest_level_that_fits(run):
    written = json.loads(run(*INIT, GRANITE, "--cluster=H100:30GB", *LARGE_BATCH, "--json").out)
    level = Recipe.load("tune").model.activation_checkpointing
    assert level in (0.25, 0.5, 0.75)
    assert max(written["memory_bytes"].values()) < 0.9 * 30e9
    (warning,) = check_recipe(Recipe.load("tune", ["model.activation_checkpointing=false"]))
    assert shlex.split(warning.partition("add:")[2]) == [f"model.activation_checkpointing={level}"]


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ((GRANITE, "--cluster=H100", *LONG, *LARGE_BATCH), True),
        ((GRANITE, "--cluster=H100", *LARGE_BATCH), False),
        (
            (TINY, "--cluster=H100", *LONG),
            False,
        ),  # The GPU waits for the host, which LoRA's regions do not relieve.
        ((GRANITE, "--cluster=H100", *LONG, *LARGE_BATCH, "model.compile=false"), False),
        ((TINY, "--cluster=cpu", *LONG), False),
    ],
)
def test_only_a_long_run_that_keeps_its_gpus_busy_is_compiled(run, options, expected):
    run(*INIT, *options)
    assert Recipe.load("tune").model.compile is expected
