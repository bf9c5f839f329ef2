"""Losses are sums: however a step's sequences are cut into micro-batches, they add up to the same."""

from __future__ import annotations

import pytest
import torch
import torch.nn.functional as F
from transformers.models.mixtral.modeling_mixtral import load_balancing_loss_func

from moe_fragment.models.attention.decoder import use_document_attention
from moe_fragment.models.loss import IGNORED, Batch, Criterion, balance, micro_batch_losses
from tests.fleet.models import VOCABULARY, build
from tests.models.test_packing import PACKED, UNPACKED, sequences


def padded_batch() -> Batch:
    """Four sequences: whole, padded left, padded right, and one that is padding only."""
    batch = Batch.of(torch.randint(0, VOCABULARY, (4, 13), generator=torch.Generator().manual_seed(0)), 0)
    mask, labels = torch.ones_like(batch.input_ids), batch.labels.clone()
    for row, where in enumerate((slice(0, 0), slice(0, 5), slice(9, 12), slice(0, 12))):
        mask[row, where] = 0
        labels[row, where] = IGNORED
    return Batch(batch.input_ids, labels, mask)


@pytest.mark.parametrize("side", ["left", "right"])
@pytest.mark.parametrize("kind", ["qwen3", "mixtral", "fragment"])
def test_padding_changes_no_loss(kind: str, side: str) -> None:
    """transformers#28505 and #29363, of transformers' balance losses too."""
    model = build(kind, router_aux_loss_coef=1.0)
    plain = Batch.of(torch.randint(0, VOCABULARY, (2, 13), generator=torch.Generator().manual_seed(0)), 0)
    where = (5, 0) if side == "left" else (0, 5)
    padded = Batch(
        F.pad(plain.input_ids, where, value=7),
        F.pad(plain.labels, where, value=IGNORED),
        F.pad(torch.ones_like(plain.input_ids), where),
    )
    found, expected = micro_batch_losses(model, padded), micro_batch_losses(model, plain)
    assert found.tokens == expected.tokens
    torch.testing.assert_close(found.total, expected.total, rtol=1e-5, atol=1e-5)


@pytest.mark.parametrize("kind", ["qwen3", "mixtral", "fragment"])
def test_losses_add_up_over_micro_batches(kind: str) -> None:
    """A large coefficient makes the balance losses of both model families affect the result."""
    model = build(kind, router_aux_loss_coef=1.0)
    batch = padded_batch()
    whole = micro_batch_losses(model, batch)
    plain = micro_batch_losses(model, batch, auxiliary=False)
    assert whole.tokens == 12 + 7 + 9
    assert float((whole.total - plain.total).detach() / whole.tokens) > 1.0  # top-2: a balanced layer costs 2
    whole.total.backward()
    expected = {name: parameter.grad.clone() for name, parameter in model.named_parameters()}
    model.zero_grad()
    total = 0.0
    for rows in ([0], [1, 2], [3]):
        assert batch.attention_mask is not None
        part = Batch(batch.input_ids[rows], batch.labels[rows], batch.attention_mask[rows])
        losses = micro_batch_losses(model, part)
        losses.total.backward()
        total += float(losses.total.detach())
    assert total == pytest.approx(float(whole.total.detach()), rel=1e-5)
    for name, parameter in model.named_parameters():
        torch.testing.assert_close(parameter.grad, expected[name], rtol=1e-4, atol=1e-4, msg=name)


@pytest.mark.parametrize("limit", [1, 2**21], ids=["layer by layer", "stacked"])
@pytest.mark.parametrize("sequence_weight", [None, 0.5])
@pytest.mark.parametrize("layout", ["flat", "padded"])
def test_balance_loss_is_that_of_transformers_per_sequence(
    layout, sequence_weight, limit, monkeypatch
) -> None:
    monkeypatch.setattr(balance, "_MAX_STACKED_LOGITS", limit)
    torch.manual_seed(0)
    batch = Batch.of(sequences(UNPACKED), 0, layout)
    logits = torch.randn(3, batch.labels.numel(), 8, requires_grad=True)
    expected = 0.0
    for span in batch.spans():
        weight = sequence_weight or (batch.labels.flatten()[span] != IGNORED).sum()
        expected += weight * sum(load_balancing_loss_func((layer[span],), 8, 2) for layer in logits)
    actual = balance.summed_balance_loss(logits.unbind(), 2, batch, sequence_weight)
    torch.testing.assert_close(actual, expected)
    torch.testing.assert_close(torch.autograd.grad(actual, logits), torch.autograd.grad(expected, logits))


@pytest.mark.parametrize("layout", ["flat", "padded"])
@pytest.mark.parametrize("kind", ["qwen3", "fragment"])
def test_no_value_is_read_from_the_device(kind, layout) -> None:
    """Meta tensors have no values, so any operation that would wait for a GPU raises an error."""
    model = build(kind, router_aux_loss_coef=1.0).to("meta")
    model.set_experts_implementation("batched_mm")
    use_document_attention(model)
    batch = Batch.of(sequences(PACKED), 0, layout).to("meta")
    for criterion in (None, Criterion(lambda log_probs: batch.sequence_sums(log_probs).sum())):
        losses = micro_batch_losses(model, batch, criterion=criterion)
        losses.total.backward()
        assert losses.tokens == 18
    assert [part.tokens for part in batch.parts(3)] == [10, 8, 0]
