"""A new model with latent experts, from `init` to plain transformers, on three unequal clusters."""

import json
import os
import random
import subprocess
import sys
from unittest import mock

import pytest
import torch
import yaml

from moe_fragment.checkpoint.format import Checkpoint
from moe_fragment.commands.init import write_pretraining
from moe_fragment.data.data_state import DataState
from moe_fragment.data.mixture import ClusterData
from moe_fragment.models.loss import Batch, micro_batch_losses
from moe_fragment.models.router import reset_router_load, router_load, update_router_bias
from moe_fragment.observe import RunLog
from moe_fragment.run_directory import checkpoint_path, saved_steps
from moe_fragment.runtime.process_group import free_port
from moe_fragment.train.model_builder import build_model
from tests.backups import latest_backup
from tests.fleet.commands import PRETRAIN, Command, no_leaked_processes
from tests.fleet.recovery.test_replica_failover import ENDLESS, THIRDS, Sites, home  # noqa: F401
from tests.train.runs import DEEPSPEED, load, recipe_for

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]
CAPITALS = {"France": "Paris", "Japan": "Tokyo", "Kenya": "Nairobi", "Peru": "Lima", "Norway": "Oslo"}
CONTINUE = """
import json, sys
sys.modules["moe_fragment"] = None
from transformers import pipeline
generate = pipeline("text-generation", sys.argv[1], trust_remote_code=True)
options = {"max_new_tokens": 2, "do_sample": False, "return_full_text": False}
print(json.dumps([generate(prompt, **options)[0]["generated_text"] for prompt in sys.argv[2:]]))
"""


def single_process_losses(recipe):
    """Train the whole model with plain PyTorch on the sequences that the clusters read."""
    names = recipe.fleet().names
    data = ClusterData(recipe.data, names, 0)
    model = build_model(recipe.model, data.tokenizer).train()
    train = recipe.train
    manifest = Checkpoint(checkpoint_path(recipe.run_directory / names[0], train.steps)).manifest
    order = DataState.from_json(manifest.data_state).order
    groups = [
        {"params": [p for p in model.parameters() if p.ndim > 1], "weight_decay": train.weight_decay},
        {"params": [p for p in model.parameters() if p.ndim == 1], "weight_decay": 0.0},
    ]
    optimizer = torch.optim.AdamW(groups, lr=train.learning_rate, betas=train.betas, eps=train.eps)
    losses = []
    for step in range(train.steps):
        spans = order.spans(list(range(step * train.batch, (step + 1) * train.batch)))
        sequences = torch.cat(
            [data.of(partition).sequences(start, count) for partition, start, count in spans]
        )
        result = micro_batch_losses(model, Batch.of(sequences, 0))
        (result.total / result.tokens).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), train.max_grad_norm)
        optimizer.step()
        optimizer.zero_grad()
        update_router_bias(model, router_load(model))
        reset_router_load(model)
        losses.append(float(result.cross_entropy) / result.tokens)
    return losses


@pytest.mark.parametrize(
    ("sizes", "zero", "stages", "expert_parallel"),
    [
        ((2, 1, 1), "zero3-fp32", 1, False),
        ((2, 1, 1), "zero1-fp32", 1, True),
        ((4, 2, 2), "zero1-fp32", 2, False),
    ],
    ids=["zero3", "expert-parallel", "pipeline"],
)
def test_deepspeed_launcher_matches_one_process(tmp_path, sizes, zero, stages, expert_parallel):
    fields = recipe_for(
        tmp_path,
        sizes=sizes,
        model="latent",
        sections={"placement": THIRDS, "experts": {"expert_parallel": expert_parallel}},
        global_batch_size=12,
        shares={"ada": 6, "bob": 4, "cyd": 2},
        gradient_accumulation_steps=2,
        schedule="constant",
        learning_rate=3e-3,
    )
    config = json.loads((DEEPSPEED / f"{zero}.json").read_text())
    fields["deepspeed"]["config"] = config | ({"pipeline": {"stages": stages}} if stages > 1 else {})
    (tmp_path / "recipe.yaml").write_text(yaml.safe_dump(fields))
    with no_leaked_processes(tmp_path):
        options = ("--num_gpus", sum(sizes), "--master_port", free_port())
        command = Command(tmp_path, "deepspeed", *options, PRETRAIN, "--recipe", "recipe.yaml")
        assert command.wait() == 0, command.output
    steps = RunLog(tmp_path / "run").steps
    fleet = (steps["loss"] * steps["tokens"]).groupby(steps["step"]).sum() / steps.groupby("step")[
        "tokens"
    ].sum()
    expected = single_process_losses(load(fields))
    print(f"LAUNCHED {(fleet - expected).abs().max():.1e}")
    assert fleet.tolist() == pytest.approx(expected, abs=1e-5)


@pytest.mark.parametrize("model", ["latent", "shortcut"])
def test_diloco_survives_a_kill_and_a_rejoin(home, model):  # noqa: F811
    sections = {
        "placement": THIRDS,
        "sync": {"strategy": "diloco", "every": 5},
        "fabric": {"backup_bandwidth_fraction": 1.0},
    }
    sites = Sites(home, recipe_for(home, sizes=(2, 1, 1), model=model, sections=sections, **ENDLESS))
    first = sites.train("bob", 1)
    sites.wait(lambda: latest_backup(sites.directory("ada"), "bob"))
    sites.kill("bob")
    assert "on ada, with the weights of step" in sites.event("cyd", "replicas")["message"]
    during = sites.train("cyd", 8)
    assert (during["absent"], during["dropped_pairs"]) == (["bob"], 0)
    sites.start("bob")
    assert "replicas are dropped" in sites.event("cyd", "replicas", 1)["message"]
    step = sites.train("bob", 12)["step"] // 5 * 5
    sites.wait(lambda: all(step in saved_steps(sites.directory(name)) for name in sites.names))
    saved = [Checkpoint(checkpoint_path(sites.directory(name), step)) for name in sites.names]
    trunk = {name: size for name, size in saved[0].manifest.sizes.items() if "#" not in name}
    assert any("latent" in name for name in trunk)
    for name, size in trunk.items():
        copies = [checkpoint.read("weight", name, 0, size) for checkpoint in saved]
        assert all(torch.equal(copies[0], copy) for copy in copies), name
    assert sites.rows("bob")[step]["loss"] < first["loss"] / 2


@pytest.mark.parametrize("shortcut", [0, 3])
def test_folder_of_text_becomes_a_model_that_plain_transformers_continues(tmp_path, shortcut):
    generator = random.Random(0)
    (tmp_path / "text").mkdir()
    for number in range(100):
        countries = generator.choices(list(CAPITALS), k=40)
        sentences = (f"The capital of {country} is {CAPITALS[country]}." for country in countries)
        (tmp_path / "text" / f"{number}.txt").write_text(" ".join(sentences))
    overrides = (
        "model.config.decoder_sparse_step=3",
        "model.config.moe_latent_size=16",
        f"model.config.moe_shortcut={shortcut}",
        "train.steps=300",
        "data.sequence_length=32",
    )
    with mock.patch.dict(os.environ):  # the imports set variables that would rule out warm starts
        write_pretraining(
            tmp_path / "new", str(tmp_path / "text"), size="2M", clusters=["cpu", "cpu"], overrides=overrides
        )
    with no_leaked_processes(tmp_path):
        for words in (("launch", "new"), ("export", "runs/new", "--out", "model")):
            command = Command(tmp_path, "moe-fragment", *words)
            assert command.wait() == 0, command.output
    assert "trust_remote_code=True" in command.output
    prompts = [f"The capital of Peru is Lima. The capital of {country} is" for country in CAPITALS]
    output = subprocess.check_output(
        [sys.executable, "-c", CONTINUE, tmp_path / "model", *prompts],
        env=os.environ | {"HF_MODULES_CACHE": str(tmp_path / "modules")},
    )
    assert json.loads(output) == [f" {capital}." for capital in CAPITALS.values()]
