"""`init` writes a DPO recipe for preference pairs, and the estimates include the reference model."""

import json
from pathlib import Path

import pytest

from moe_fragment.planning.cost_model.parameters import count
from moe_fragment.settings.recipe import Recipe
from moe_fragment.train.preflight.planner_inputs import fleet_from_recipe, job_from_recipe
from moe_fragment.train.preflight.review import predict_recipe
from tests.data.tables import write_rows
from tests.starter.workspace import FLEETS, QWEN, TINY

INIT = ("init", "tune", "--data=rows.jsonl", "--model")
PAIRS = [{"prompt": f"{index}?", "chosen": "yes", "rejected": "never"} for index in range(200)]


@pytest.mark.parametrize(
    "options", [(TINY,), pytest.param((QWEN, *FLEETS["two-clouds"]), marks=pytest.mark.slow)]
)
def test_pairs_give_a_dpo_recipe(run, options):
    write_rows(Path(), PAIRS, "jsonl")
    written = json.loads(run(*INIT, *options, "--json").out)
    recipe = Recipe.load("tune")
    assert recipe.data.has_pairs
    assert recipe.train.learning_rate == 1e-5
    assert "as you asked" not in Path("tune/recipe.yaml").read_text()
    preview = run("launch", "tune", "--dry-run").out
    assert "190 preference pairs" in preview
    assert "rejected    6 tokens  'never" in preview
    steps = json.loads(run("launch", "tune", "--dry-run", "--json").out)["steps"]
    assert written["steps"] == pytest.approx(steps, abs=1)


def test_full_fine_tuning_counts_the_copy_of_the_weights(run):
    write_rows(Path(), PAIRS, "jsonl")
    run(*INIT, TINY, "--cluster=cpu", "model.lora=null")
    recipe = Recipe.load("tune")
    assert recipe.train.learning_rate == 1e-6
    job = job_from_recipe(recipe)
    fleet, _ = fleet_from_recipe(recipe, job)
    (memory,) = predict_recipe(recipe, job, fleet).prediction.memory
    assert memory.reference == 4 * count(job.model).total


def test_mapping_the_chosen_answer_keeps_supervised_fine_tuning(run):
    write_rows(Path(), PAIRS, "jsonl")
    run(*INIT, TINY, "--cluster=cpu", "data.columns={user: prompt, assistant: chosen}")
    assert not Recipe.load("tune").data.has_pairs
    assert "has no effect" in run("launch", "tune", "--dry-run", "train.dpo_beta=0.5", code=2).err


def test_unpaired_preferences_are_pointed_to_trl(run):
    rows = [{"prompt": f"{index}?", "completion": "yes", "label": index % 2 == 0} for index in range(40)]
    write_rows(Path(), rows, "jsonl")
    assert "KTOTrainer" in run(*INIT, TINY, "--cluster=cpu").err
