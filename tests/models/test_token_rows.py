"""Trained token rows give the loss and the gradients of a model that has those rows in its weights."""

import copy

import pytest
import torch
from transformers import AutoModelForCausalLM

from benchmarks.experts.families import small
from moe_fragment.data.batch import Batch
from moe_fragment.models.loss import chunked, micro_batch_losses
from moe_fragment.models.token_rows import add_token_rows

IDS = [3, 63, 64, 199]
"""Both sides of a chunk boundary and the last token. One chunk has no trained row."""


@pytest.mark.parametrize("is_chunked", [False, True])
@pytest.mark.parametrize(
    ("family", "fields"),
    [
        ("granitemoe", {"tie_word_embeddings": True, "logits_scaling": 3.0}),
        ("phimoe", {"lm_head_bias": True}),
        (
            "gemma4_text",
            {"vocab_size_per_layer_input": 200, "final_logit_softcapping": 2.0},
        ),  # a scaled embedding
    ],
)
def test_loss_and_gradients_match_whole_weights(family, fields, is_chunked, monkeypatch):
    torch.manual_seed(0)
    plain = AutoModelForCausalLM.from_config(small(family, vocab_size=200, **fields)).eval()
    if plain.lm_head.bias is not None:
        plain.lm_head.bias.data.normal_()
    model = copy.deepcopy(plain).requires_grad_(False)
    by_weight = add_token_rows(model, IDS[::-1])
    values = {rows.name: torch.nn.Parameter(0.1 * torch.randn(len(IDS), 32)) for rows in by_weight.values()}
    for name, rows in by_weight.items():
        model.get_submodule(name.removesuffix(".weight")).token_rows = values[rows.name]
        plain.get_parameter(name).data[IDS] = values[rows.name].detach()
    batch = Batch.of(torch.tensor([[5, 3, 199, 64, 150, 63, 3, 2], [64, 9, 198, 65, 4, 199, 7, 62]]), 0)
    expected = micro_batch_losses(plain, batch, auxiliary=False).total
    if is_chunked:
        monkeypatch.setattr(chunked, "MAX_WHOLE_LOGITS", 0)
    widths = []
    model.lm_head.register_forward_hook(lambda _module, _inputs, logits: widths.append(logits.shape[-1]))
    loss = micro_batch_losses(model, batch, auxiliary=False).total
    (loss + expected).backward()

    assert widths == [1 if is_chunked else 200]
    torch.testing.assert_close(loss, expected)
    for name, rows in by_weight.items():
        assert model.get_parameter(name).grad is None
        torch.testing.assert_close(
            values[rows.name].grad, plain.get_parameter(name).grad[IDS], rtol=1e-4, atol=1e-4
        )
