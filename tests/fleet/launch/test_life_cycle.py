"""The life cycle from the tutorial: SFT, then DPO from a bucket, and what a finished run does with new data."""

import json
import math
import os
import shlex
import shutil
from unittest import mock

import peft
import pytest
import torch

from moe_fragment.commands.init import write_finetune
from moe_fragment.data.chat import ExampleEncoder
from moe_fragment.data.preference import encode_pair, parse_pair
from moe_fragment.data.tokenizer import load_tokenizer
from moe_fragment.export import export
from moe_fragment.observe import RunLog
from moe_fragment.schema import ConfigError
from moe_fragment.settings.recipe import Recipe
from moe_fragment.train.preflight.data_preview import preview
from moe_fragment.train.preflight.resume_outlook import resume_outlook
from tests.fleet.finetuning import save_base
from tests.fleet.spot import FLEET_SECRET, SECRET, start_command, write_examples
from tests.train.published import load_plain

pytestmark = pytest.mark.slow


def command(home, *words, code=0):
    process = start_command(home, *words, preload=())
    assert process.wait() == code, process.output
    return process.output


def outlook(*overrides):
    recipe = Recipe.load("tune", overrides)
    return resume_outlook(recipe, preview(recipe))


@torch.no_grad()
def held_out_margin(base, adapter, pairs):
    """Return by how many nats peft's model prefers the chosen answers, on average."""
    encoder = ExampleEncoder(load_tokenizer(str(adapter)))
    model = peft.PeftModel.from_pretrained(load_plain(base), adapter).eval()
    total = 0.0
    for pair in pairs:
        for sign, example in zip((1, -1), encode_pair(encoder, parse_pair(pair)), strict=True):
            ids = torch.tensor([example.input_ids])
            labels = ids.masked_fill(~torch.tensor([example.loss_mask]), -100)
            total -= sign * model(ids, labels=labels).loss.item() * sum(example.loss_mask)
    return total / len(pairs)


def test_dpo_continues_a_finished_run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_examples(tmp_path / "chats.jsonl", 84)
    pairs = [
        {"question": f"<{index:05d}>", "chosen": "It is odd.", "rejected": "It is even."}
        for index in range(60)
    ]
    (tmp_path / "pairs.jsonl").write_text("".join(json.dumps(pair) + "\n" for pair in pairs))
    with mock.patch.dict(os.environ):  # the imports set variables that would rule out warm starts
        base = save_base(tmp_path / "base")
        overrides = ("train.epochs=1", "train.learning_rate=3e-3", "model.lora.r=4")
        bucket = str(tmp_path / "bucket")
        write_finetune(
            tmp_path / "tune",
            str(base),
            "chats.jsonl",
            clusters=["cpu", "cpu"],
            bucket=bucket,
            overrides=overrides,
        )
    assert "has checkpoints, a launch resumes from them" in outlook().message
    command(tmp_path, "launch", "tune")
    assert outlook().message == "Run tune has finished at step 10, so a launch trains nothing."
    assert outlook("train.epochs=2").message.endswith("checkpoint of step 10, and trains 10 more steps.")
    assert outlook("sync.codec=int8").steps_left == 0
    with pytest.raises(ConfigError, match="written with a gradient all-reduce, so local_sgd cannot resume"):
        outlook("sync.strategy=local_sgd")

    write_examples(tmp_path / "next-week.jsonl", 42, first=100)
    next_week = "data.domains.train.files=next-week.jsonl"
    with pytest.raises(
        ConfigError,
        match=r"ends at step 5, but run tune has already trained on 10 full batches.*init tune-next",
    ):
        outlook(next_week)
    longer = outlook(next_week, "train.epochs=3")
    assert longer.steps_left == 5
    assert "examples are skipped or repeated" in longer.message

    with_pairs = ("data.domains.train.files=pairs.jsonl", "train.objective=dpo", "train.epochs=3")
    refusal = command(tmp_path, "launch", "tune", *with_pairs, code=2)
    advice = shlex.split(refusal.partition("start a new stage: ")[2].splitlines()[0])
    assert f"--model={bucket}/tune" in advice
    command(tmp_path, *advice[1:], "train.epochs=1", "train.learning_rate=1e-3")
    shutil.rmtree(tmp_path / "runs")
    shutil.rmtree(tmp_path / "bucket" / "tune")
    command(tmp_path, "launch", "tune-next")

    log = RunLog(tmp_path / "runs" / "tune-next")
    assert log.steps["loss"].iloc[0] == pytest.approx(math.log(2), abs=1e-6)
    assert log.evaluations["metric_preference_accuracy"].iloc[-1] == 1
    with mock.patch.dict(os.environ, {SECRET: FLEET_SECRET}):
        exported = export(f"{bucket}/tune-next", "aligned", adapter=True, step="best")
    assert peft.PeftConfig.from_pretrained(exported.path).base_model_name_or_path == str(base)

    # The reward is measured against the first stage, so both stages must be in the one adapter.
    gain = held_out_margin(base, exported.path, pairs[-3:]) - held_out_margin(
        base, "tune-next/initial", pairs[-3:]
    )
    evaluations = log.evaluations.set_index("step")["metric_reward_margin"]
    assert 0.1 * gain == pytest.approx(evaluations[[exported.step]].iloc[0], rel=1e-3)
