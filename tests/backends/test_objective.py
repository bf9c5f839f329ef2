"""A user's loss function: what it receives, and how its results are summed."""

from types import SimpleNamespace

import pytest
import torch
from transformers import DataCollatorWithFlattening

from moe_fragment import ConfigError, ModelConfig
from moe_fragment.backends.objective import MicroBatch, Objective
from moe_fragment.building.models import build_model
from moe_fragment.data.collated import BatchGroup
from moe_fragment.data.tokenizer import byte_tokenizer
from moe_fragment.models.loss import micro_batch_losses
from tests.train.runs import MODELS

ROWS = [[5, 6, 7, 8, 9], [10, 11, 12], [13], [14, 15, 16, 17]]


@pytest.fixture(scope="module", params=["qwen3", "fragment"])
def model(request):
    return build_model(ModelConfig(**MODELS[request.param]), byte_tokenizer())


def padded(rows, side="right"):
    return byte_tokenizer().pad({"input_ids": rows}, padding_side=side, return_tensors="pt")


def train(model, objective, *micro_batches):
    """Return the sums and the flattened gradient, which includes the router losses."""

    def run(batches, expected_tokens, criteria=(None,)):
        for batch, criterion in zip(batches, criteria, strict=True):
            losses = micro_batch_losses(model, batch, criterion=criterion)
            losses.total.backward()
        return losses.tokens, float(losses.cross_entropy)

    model.zero_grad()
    totals = objective.train(SimpleNamespace(run=run, reports_loss=True), micro_batches, 1)
    return totals, torch.cat([parameter.grad.flatten() for parameter in model.parameters()])


@pytest.mark.parametrize("form", ["right", "left", "flattened"])
def test_log_probs_are_at_the_positions_of_their_labels(model, form):
    if form == "flattened":
        batch = DataCollatorWithFlattening()([{"input_ids": row} for row in ROWS])
    else:
        batch = padded(ROWS, form)
    received = {}

    def loss_fn(log_probs, batch):
        is_label = log_probs != 0
        received.update(zip(batch["input_ids"][is_label].tolist(), log_probs[is_label].tolist(), strict=True))
        return 1 - log_probs

    totals, _ = train(model, Objective(loss_fn), MicroBatch(batch))

    expected = {}
    for row in ROWS:
        log_probs = model(input_ids=torch.tensor([row])).logits[0].log_softmax(-1)
        expected |= {token: log_probs[position, token].item() for position, token in enumerate(row[1:])}
    assert received == pytest.approx(expected, abs=1e-5)
    assert totals.tokens == len(expected)
    assert totals.mean_loss == pytest.approx(1 - sum(expected.values()) / len(expected))


def test_negative_log_probs_equal_the_default_loss(model):
    batch = MicroBatch(padded(ROWS))
    expected, expected_gradient = train(model, Objective(), batch)
    totals, gradient = train(model, Objective(lambda log_probs, batch: -log_probs), batch)
    assert totals.mean_loss == pytest.approx(expected.mean_loss)
    torch.testing.assert_close(gradient, expected_gradient)


def test_loss_per_sample_does_not_depend_on_the_micro_batches(model):
    # The built-in model's router loss weights the sequences of a micro-batch by their length.
    rows = torch.arange(16).view(4, 4).tolist() if model.config.model_type == "moe_fragment" else ROWS
    objective = Objective(lambda log_probs, batch: -log_probs.sum(1), "sample")
    expected, expected_gradient = train(model, objective, MicroBatch(padded(rows), 4))
    parts = [MicroBatch(padded(rows[:1]), 1), MicroBatch(BatchGroup(())), MicroBatch(padded(rows[1:]), 3)]
    totals, gradient = train(model, objective, *parts)
    assert totals.terms == 4
    assert totals.mean_loss == pytest.approx(expected.mean_loss)
    torch.testing.assert_close(gradient, expected_gradient)


@pytest.mark.parametrize(
    ("loss_fn", "per", "message"),
    [
        (lambda log_probs, _: log_probs.mean(), "token", "returned a scalar"),
        (lambda log_probs, _: log_probs.sum(1), "token", "a vector with per='sample'"),
        (lambda log_probs, _: log_probs, "sample", r"shape \[4, 5\] with per='sample'"),
        (lambda log_probs, _: (log_probs, {"mean": 1.0}), "token", "as metric 'mean'"),
        (None, "sample", "needs a loss_fn"),
        (None, "pair", "expected 'token' or 'sample'"),
    ],
)
def test_ambiguous_loss_is_refused(model, loss_fn, per, message):
    with pytest.raises(ConfigError, match=message):
        train(model, Objective(loss_fn, per), MicroBatch(padded(ROWS)))


@pytest.mark.parametrize(
    ("batch", "message"),
    [
        ({"text": ["a"]}, r"got the keys \['text'\]"),
        ({"input_ids": ROWS}, "input_ids must be a tensor"),
        ({"input_ids": torch.ones(2, 3), "labels": torch.ones(2)}, r"labels must be .* got \[2\]"),
        ({"input_ids": torch.ones(1, 3), "attention_mask": torch.tensor([[1, 0, 1]])}, "padding inside"),
    ],
)
def test_unusable_batch_is_refused(batch, message):
    with pytest.raises(ConfigError, match=message):
        MicroBatch(batch)


def test_values_without_a_label_are_ignored(model):
    def loss_fn(log_probs, batch):
        losses = (-log_probs).masked_fill(log_probs == 0, torch.nan)
        return losses, {"twice": 2 * losses, "positive": ~(losses <= 0)}

    totals, gradient = train(
        model, Objective(loss_fn), MicroBatch(padded(ROWS[:2])), MicroBatch(padded(ROWS[2:]))
    )
    assert totals.mean_metrics == pytest.approx({"twice": 2 * totals.mean_loss, "positive": 1})
    assert gradient.isfinite().all()
