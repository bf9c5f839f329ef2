"""Fleets train on corpora like one process, resume exactly, and evaluate each corpus."""

import json
import math
import re

import pytest
import torch

from moe_fragment.data.batch import PADDING, Batch
from moe_fragment.data.mixture import ClusterData
from moe_fragment.export import export
from moe_fragment.models.loss import micro_batch_losses
from moe_fragment.models.router import reset_router_load, router_load, update_router_bias
from moe_fragment.observe import RunLog
from moe_fragment.train.model_builder import build_model
from moe_fragment.train.preflight.data_preview import preview
from moe_fragment.train.preflight.resume_outlook import resume_outlook
from tests.data.corpora.layouts import lines, write
from tests.data.corpora.reading import Fleet, documents
from tests.train.runs import load, losses_of, recipe_for, run_on, state_of

SLOW = pytest.mark.slow
LAYOUTS = [
    pytest.param({}, id="dispatch"),
    pytest.param({"zero": "pipeline2-zero1-fp32", "sizes": (2, 2)}, id="pipeline", marks=SLOW),
    pytest.param({"sections": {"cross_cluster_pipeline": {}}}, id="cross-cluster-pipeline", marks=SLOW),
    pytest.param({"sections": {"data": {"packing": True}}}, id="packed", marks=SLOW),
]


def corpus_recipe(home, count=20, **settings):
    for name in ("web", "code"):
        write(home / name / "text.jsonl", lines({"text": text} for text in documents(name, count, 3)))
    recipe = recipe_for(home, config={"router_aux_loss_coef": 0.0}, schedule="constant", eps=1e-3, **settings)
    recipe["data"]["domains"] = {
        name: {"source": "corpus", "files": str(home / name)} for name in ("web", "code")
    }
    if "epochs" in settings:
        del recipe["train"]["steps"]
    if "cross_cluster_pipeline" in recipe:
        del recipe["placement"]
    return recipe


def train(rank, recipe):
    with run_on(rank, recipe) as run:
        run.train()


def single_process_losses(recipe):
    data = ClusterData(recipe.data, recipe.fleet().names, 0)
    model = build_model(recipe.model, data.tokenizer).train()
    settings = recipe.train
    groups = [
        {
            "params": [each for each in model.parameters() if each.ndim > 1],
            "weight_decay": settings.weight_decay,
        },
        {"params": [each for each in model.parameters() if each.ndim == 1], "weight_decay": 0.0},
    ]
    optimizer = torch.optim.AdamW(groups, lr=settings.learning_rate, betas=settings.betas, eps=settings.eps)
    fleet = Fleet(recipe.data, {"ada": 3, "bob": 2}, epochs=1)
    losses = []
    while fleet.ledger.remaining:
        total = 0.0
        tokens = 0
        for *_, sequence in fleet.step():
            ends = [index + 1 for index, token in enumerate(sequence) if token == data.tokenizer.eos_token_id]
            bounds = [0, *(ends if recipe.data.packing else ()), len(sequence)]
            for part in filter(
                lambda part: len(part) > 1,
                map(sequence.__getitem__, map(slice, bounds, bounds[1:], strict=False)),
            ):
                assert PADDING not in part
                result = micro_batch_losses(model, Batch.of(torch.tensor([part]), 0))
                total = total + result.total
                tokens += result.tokens
        (total / tokens).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), settings.max_grad_norm)
        optimizer.step()
        optimizer.zero_grad()
        update_router_bias(model, router_load(model))
        reset_router_load(model)
        losses.append(total.item() / tokens)
    return losses


@pytest.mark.parametrize("layout", LAYOUTS)
def test_epoch_matches_one_process(fleets, tmp_path, layout):
    recipe = corpus_recipe(tmp_path, epochs=1, gradient_accumulation_steps=2, **layout)
    fleets(*layout.get("sizes", (2, 1))).run(train, recipe)
    log = RunLog(tmp_path / "run")
    steps = log.steps.query("tokens > 0")
    sums = (steps["loss"] * steps["tokens"]).groupby(steps["step"]).sum()
    actual = sums / steps.groupby("step")["tokens"].sum()
    assert actual.tolist() == pytest.approx(single_process_losses(load(recipe)), abs=1e-5)
    evaluation = log.evaluations.iloc[-1]
    for name in ("web", "code"):
        # The byte tokenizer has a token for each byte, and one after each document.
        ratio = evaluation[f"metric_{name}/bits_per_byte"] / (evaluation[f"metric_{name}/loss"] / math.log(2))
        assert 1 <= ratio < 1.1


@SLOW
@pytest.mark.parametrize("sync", [{}, {"strategy": "diloco", "every": 2}], ids=["allreduce", "diloco"])
def test_resume_is_exact(fleets, tmp_path, sync):
    recipe = corpus_recipe(tmp_path, 40_000, sections={"sync": sync}, steps=8)
    fleets(2, 1).run(train, recipe)
    resumed = recipe | {"name": "resumed"}
    fleets(2, 1).run(train, resumed | {"train": recipe["train"] | {"steps": 4}})
    fleets(2, 1).run(train, resumed)
    assert losses_of(tmp_path, resumed) == losses_of(tmp_path, recipe)
    torch.testing.assert_close(state_of(tmp_path, resumed, 8), state_of(tmp_path, recipe, 8), rtol=0, atol=0)


@SLOW
@pytest.mark.parametrize("length", [{"steps": 14}, {"epochs": 1}], ids=["steps", "epochs"])
def test_dry_run_and_model_card_follow_a_changed_mixture(fleets, tmp_path, length):
    recipe = corpus_recipe(tmp_path, 60, steps=6)
    domains = recipe["data"]["domains"]
    fleets(2, 1).run(train, recipe | {"data": recipe["data"] | {"domains": {"web": domains["web"]}}})
    if "steps" in length:
        domains["code"]["weight"] = 4
    del recipe["train"]["steps"]
    recipe["train"] |= length
    outlook = resume_outlook(load(recipe), preview(load(recipe)))
    assert ["so far" in outlook.passes[name] for name in ("web", "code")] == [True, False]
    fleets(2, 1).run(train, recipe)
    assert RunLog(tmp_path / "run").steps["step"].max() == 6 + outlook.steps_left
    export(tmp_path / "run", tmp_path / "model")
    card = (tmp_path / "model" / "README.md").read_text()
    (stage,) = json.loads((tmp_path / "model" / "training_stages.json").read_text())
    read = {dataset["name"]: dataset["sequences_read"] for dataset in stage["datasets"]}
    if "steps" in length:
        assert read == {"web": 6 * 5 + 8, "code": 8 * 4}
    for name, count in read.items():
        passes = re.search(r"makes (\S+) passes", outlook.passes[name])[1]
        assert f"| {name} | {count} sequences ({passes} passes) |" in card
