"""The evaluations and samples that `init` writes fit into 5 % of the predicted time."""

import re
from pathlib import Path

import pytest

from moe_fragment import Recipe
from moe_fragment.train.sampling import can_generate
from tests.starter.workspace import BUCKET, FLEETS, GRANITE, QWEN, TINY, write_chats

INIT = ("init", "tune", "--data=chats.jsonl", "--model")


def predicted_percent(out):
    return int(re.search(r"eval +held-out loss .* \(about (\d+)% of the run", out)[1])


def test_short_run_has_samples_and_several_evaluations(run):
    out = run(*INIT, TINY, "--cluster=cpu").out
    steps = int(re.search(r"steps +about (\d+)", out)[1])
    train = Recipe.load("tune").train
    assert 0 < train.eval_every < steps
    assert train.sample_tokens >= 8
    assert re.search(r"sample_tokens: \d+ # length of", Path("tune/recipe.yaml").read_text())


@pytest.mark.slow
def test_overrides_are_kept_and_the_other_fields_make_up_for_them(run):
    write_chats(Path("chats.jsonl"), rows=3000, longest=800)
    out = run(*INIT, GRANITE, "--cluster=A100").out
    default = Recipe.load("tune")
    assert predicted_percent(out) <= 5
    run("init", "often", "--data=chats.jsonl", "--model", GRANITE, "--cluster=A100", "train.eval_every=20")
    often = Recipe.load("often")
    assert often.train.eval_every == 20
    assert often.data.eval_sequences < default.data.eval_sequences
    assert 0 < often.train.sample_tokens < default.train.sample_tokens


@pytest.mark.slow
def test_samples_are_left_out_where_a_token_takes_seconds(run):
    pinned = ("placement.policy=even", "experts.exchange=tokens", "train.steps=40")
    out = run(*INIT, QWEN, "--topology=distant.yaml", BUCKET, *pinned).out
    assert not Recipe.load("tune").train.sample_tokens
    token_s = float(re.search(r"samples none; .* each token would take about ([\d.]+) s", out)[1])
    assert token_s == pytest.approx(48 * 1.5 * 0.06, rel=0.1)
    assert predicted_percent(out) <= 5


@pytest.mark.slow
@pytest.mark.usefixtures("fast_host")
def test_asking_for_samples_avoids_a_pipeline(run):
    write_chats(Path("chats.jsonl"), rows=20_000, longest=1500)
    out = run(*INIT, QWEN, *FLEETS["two-clouds"]).out
    assert Recipe.load("tune").stages > 1
    override = re.search(r"samples none, because a pipeline cannot generate; .* add to init (\S+)", out)[1]
    out = run("init", "sampled", "--data=chats.jsonl", "--model", QWEN, *FLEETS["two-clouds"], override).out
    assert can_generate(Recipe.load("sampled"))
    assert "samples answers of up to 32 tokens" in out
