"""The screening of sync methods: its simulated methods, its task, and its recorded results."""

import csv
import json

import pandas as pd
import pytest
import torch
from transformers import GPT2Config, GPT2LMHeadModel

from benchmarks.sites import intents, screen
from benchmarks.sites.simulation import Backward, Method, Simulation
from moe_fragment.data.tokenizer import byte_tokenizer
from moe_fragment.settings.train import TrainConfig

CONFIG = TrainConfig(
    steps=13, global_batch_size=4, learning_rate=0.1, schedule="constant", weight_decay=0, max_grad_norm=0
)


class Slope:
    """Each site has its own constant gradient, so its updates do not depend on the weights."""

    group_sizes = (300, 100)
    initial_weights = torch.zeros(400)
    gradients = torch.randn(4, 400, generator=torch.Generator().manual_seed(0))

    def backward(self, weights, step, site):
        return Backward(0.0, 1, self.gradients[site].clone())


class Bowl(Slope):
    def backward(self, weights, step, site):
        return Backward(0.0, 1, weights - self.gradients[site])


def trained(task, method, sites):
    simulation = Simulation(task, method, CONFIG, sites)
    assert len(list(simulation.train())) == CONFIG.steps
    return simulation.weights


@pytest.mark.parametrize(
    "method",
    [
        Method(every=1, overlap=1),
        Method(every=3, overlap=2, codec="sign"),
        Method(every=4, overlap=1, codec="int4"),
    ],
)
def test_every_local_update_reaches_the_model_once(method):
    expected = -CONFIG.steps * CONFIG.learning_rate * Slope.gradients.sign().mean(0)
    torch.testing.assert_close(trained(Slope(), method, 4), expected, atol=1e-3, rtol=0)


def test_overlap_does_not_change_a_single_site():
    torch.testing.assert_close(trained(Bowl(), Method(every=2, overlap=2), 1), trained(Bowl(), Method(), 1))


@pytest.fixture
def source(tmp_path, monkeypatch):
    """Write a few questions in BANKING77's format, and stand a tiny GPT-2 in for distilgpt2."""
    tokenizer = byte_tokenizer()
    tokenizer.save_pretrained(tmp_path / "model")
    torch.manual_seed(0)
    config = GPT2Config(
        vocab_size=len(tokenizer), n_embd=32, n_layer=1, n_head=2, bos_token_id=0, eos_token_id=0
    )
    GPT2LMHeadModel(config).save_pretrained(tmp_path / "model")
    monkeypatch.setattr(intents, "MODEL", str(tmp_path / "model"))
    for split, numbers in (("train", range(40)), ("test", range(40, 50))):
        with (tmp_path / f"{split}.csv").open("w", newline="") as file:
            rows = [(f"Card {number}?", ("lost_card", "new_pin")[number % 2]) for number in numbers]
            csv.writer(file).writerows([("text", "category"), *rows])
    return tmp_path


@pytest.mark.slow
def test_examples_in_one_sequence_are_independent(source):
    model = intents.IntentModel(source)
    weights = model.initial_weights(0) + 0.01
    rows = model.splits["train"][:11]
    together = model.backward(weights, rows)
    apart = [model.backward(weights, [row]) for row in rows]
    assert together.loss == pytest.approx(sum(result.loss for result in apart))
    torch.testing.assert_close(together.gradient, sum(result.gradient for result in apart), atol=1e-4, rtol=0)


@pytest.mark.slow
def test_screening_adds_only_missing_runs(source, capsys):
    def run(*arguments):
        options = ["--steps=8", "--batch=4", "--sites", "2", "4", "--seeds", "0", "1", "--json"]
        screen.main([str(source), f"--record={source / 'results.csv'}", *options, *arguments])
        printed = capsys.readouterr()
        return printed.err.count("Run("), json.loads(printed.out)["rows"]

    assert run("--methods", "exact")[0] == 2
    added, rows = run("--methods", "exact", "int4-gradients")
    assert added == 4
    assert [(row["method"], row["sites"], row["seeds"]) for row in rows] == [
        ("exact", 1, 2),
        ("int4-gradients", 2, 2),
        ("int4-gradients", 4, 2),
    ]
    assert rows[2]["loss"] == pytest.approx(rows[0]["loss"], rel=0.01)
    assert run() == (0, rows)


def test_changes_are_paired_with_the_best_exact_learning_rate():
    results = [
        ("exact", 1e-3, 0, 4.0),
        ("exact", 2e-3, 0, 1.0),
        ("exact", 2e-3, 1, 2.0),
        ("sign-10", 1e-3, 0, 1.1),
        ("sign-10", 1e-3, 1, 2.2),
        ("sign-10", 1e-3, 2, 9.0),
    ]
    rows = pd.DataFrame(results, columns=["method", "learning_rate", "seed", "loss"])
    summary = screen.summarize(rows.assign(split="test", steps=1, batch=4, sites=4, accuracy=0.5))[-1]
    assert (summary["loss_change"], summary["accuracy_change"]) == ("+10.0, +10.0", "+0.0, +0.0")
