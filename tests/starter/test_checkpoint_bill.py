"""The README's two-cloud command counts the uploads of checkpoints, and chooses their interval with that cost."""

import json
import math
import re
import shlex
import shutil
from pathlib import Path

import pytest

from moe_fragment.settings.recipe import Recipe
from tests.starter.workspace import QWEN, write_chats
from tests.train.runs import ROOT

UPLOAD_BYTES = 160_628_736 * 20
"""The adapters' weights, two moments, global weights and residual in fp32; `test_size_of_a_lora_checkpoint` runs it."""
UPLOAD_USD = 0.09 * UPLOAD_BYTES / 1e9


@pytest.fixture
def init(run, monkeypatch):
    monkeypatch.delenv("AWS_ENDPOINT_URL", raising=False)
    text = (ROOT / "README.md").read_text().replace("\\\n", "").replace("Qwen/Qwen3-30B-A3B", QWEN)
    words = shlex.split(re.search(r"^moe-fragment (init .*)", text, flags=re.MULTILINE)[1])
    return lambda *more: run(*words, *more).out


@pytest.mark.slow
def test_readme_command_bills_its_uploads_and_saves_rarely(init):
    write_chats(Path("chats.jsonl"), rows=50_000, longest=800)
    out = init()
    train = Recipe.load("tune").train
    assert train.checkpoint_interval_s == 43 * 60
    assert "each checkpoint sends 5.14 GB from gcp to the bucket, for 0.46 USD" in out
    assert "the bucket is assumed to be in aws:us-west-2" in out
    steps = int(re.search(r"steps +about (\d+)", out)[1])
    cost = re.search(r"about (\S+) USD: (\S+) USD for rent .* and (\S+) USD for traffic \((\S+) of it", out)
    total, rent, traffic, checkpoints = map(float, cost.groups())
    upload_usd = UPLOAD_USD * 32 / 20  # Overlapped local SGD also saves the sync that is in flight.
    assert checkpoints == pytest.approx((1 + steps // train.eval_every) * upload_usd, abs=0.01)
    assert total == pytest.approx(rent + traffic, abs=0.011)
    assert traffic > checkpoints


@pytest.mark.slow
def test_given_interval_is_kept_and_every_command_shows_its_cost(init, run):
    sync = ("sync.strategy=local_sgd", "sync.every=10", "sync.codec=sign", "sync.error_feedback=1.0")
    length = ("train.epochs=null", "train.steps=20000", "train.eval_every=0", "model.lora.r=4")
    written = json.loads(init("--json", "train.checkpoint_interval=60s", *sync, *length))
    assert Recipe.load("tune").train.checkpoint_interval_s == 60
    usd_per_hour = 3600 * written["checkpoint_usd"] / written["time_s"]
    assert 0.85 * 60 * UPLOAD_USD < usd_per_hour <= 60 * UPLOAD_USD  # A save waits for the next sync.
    assert written["cost_usd"] > written["rent_usd"] + written["checkpoint_usd"]

    notes = "\n".join(json.loads(run("launch", "tune", "--dry-run", "--json").out)["notes"])
    assert float(re.search(r"that takes (\S+) USD per hour and 4\d% of a link", notes)[1]) == pytest.approx(
        usd_per_hour, rel=0.02
    )
    assert "add train.checkpoint_interval=2040s" in notes

    planned = json.loads(run("plan", "tune", "--together", "--strategy=local_sgd", "--json").out)
    assert planned["best"]["checkpoint_usd_per_hour"] > 10
    assert any("as written" in line and "3.21 GB from gcp" in line for line in planned["advice"])


@pytest.mark.slow
def test_uploads_of_best_steps_limit_the_evaluations(init):
    length = ("train.epochs=null", "train.steps=6000")
    written = json.loads(init("--json", *length))
    train = Recipe.load("tune").train
    assert written["time_s"] < 4 * train.checkpoint_interval_s
    assert math.ceil(6000 / train.eval_every) == 3
    shutil.rmtree("tune")
    init("train.keep_best_checkpoint=false", *length)
    assert math.ceil(6000 / Recipe.load("tune").train.eval_every) > 3


@pytest.mark.slow
def test_budget_pays_for_the_uploads_too(run):
    Path("text.txt").write_text("Once upon a time there was a fleet.\n" * 20_000)
    cloud = ("--cluster=gcp:us-central1:4xA100", "--bucket=s3://mine", "data.tokenizer=bytes")
    written = json.loads(
        run("init", "new", "--data=text.txt", "--size=1B", "--budget=2USD", *cloud, "--json").out
    )
    assert written["checkpoint_usd"] > 0.5
    assert written["cost_usd"] <= 2
