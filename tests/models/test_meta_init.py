"""A model whose tensors are drawn when somebody wants them begins like one that is built whole, to the bit."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from transformers import AutoModelForCausalLM

from benchmarks.experts.families import small
from moe_fragment.models import meta_init as drawn
from moe_fragment.models.meta_init import Drawing, DrawnWeights

UNLIKE = {
    "deepseek_v4": "some routers have a table",
    "gpt_oss": "biases of experts",
    "kimi_linear": "logarithms of random numbers",
    "nemotron_h": "state-space layers",
    "qwen3_moe": "an embedding with a row of zeros",
}
"""Families that begin in different ways."""


def build(family: str) -> tuple[Any, torch.Tensor]:
    """A model, and where it leaves the random stream."""
    torch.manual_seed(3)
    config = small(family, pad_token_id=5)
    model = AutoModelForCausalLM.from_config(config, dtype=torch.float32, attn_implementation="eager")
    return model, torch.get_rng_state()


@pytest.mark.parametrize("family", UNLIKE)
@pytest.mark.parametrize("chunk", [64, drawn.CHUNK_ELEMENTS])
def test_weights_are_those_of_the_whole_model(
    family: str, chunk: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(drawn, "CHUNK_ELEMENTS", chunk)
    whole, after = build(family)
    with Drawing(least=17) as drawing:
        outlined, stream = build(family)
    assert torch.equal(stream, after), "who draws next gets other numbers"
    weights, without_memory = DrawnWeights(outlined, drawing), 0
    for name, held in (*outlined.named_parameters(), *outlined.named_buffers()):
        expected = whole.state_dict(keep_vars=True).get(name)
        expected = whole.get_buffer(name) if expected is None else expected
        values = weights.read(name)
        assert (values is None) == (not held.is_meta)
        assert torch.equal(held if values is None else values, expected), name
        if values is not None and values.ndim > 1:
            some = [len(values) - 1, 0]
            assert torch.equal(weights.read(name, some), expected[some]), name  # type: ignore[arg-type]
        without_memory += held.is_meta
    assert without_memory > 10


@pytest.mark.parametrize("elements", [16, 17, 31, 64, 65, 79, 80, 81, 200])
def test_chunks_end_anywhere(elements: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """An incomplete last block of normal numbers is made anew, with those before it."""
    monkeypatch.setattr(drawn, "CHUNK_ELEMENTS", 64)
    torch.manual_seed(1)
    expected, after = torch.empty(elements).normal_(1.0, 3.0), torch.rand(3)
    torch.manual_seed(1)
    with Drawing(least=1) as drawing:
        found = torch.empty(elements)
        found.normal_(1.0, 3.0)
    assert found.is_meta
    assert torch.equal(torch.rand(3), after)
    assert torch.equal(drawing.read(found), expected)


def test_what_is_done_to_parts_counts() -> None:
    """Views, overwritten values, a copy, and what is made after, or of, something without memory."""

    def make() -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
        torch.manual_seed(1)
        one = torch.empty(6, 8).uniform_().normal_()
        one[2].zero_()
        one.t()[1:3].mul_(2.0)
        one[4].copy_(torch.arange(8.0))
        one[5].normal_()
        return one, torch.empty_like(one).fill_(3.0), torch.exp(one)

    one, alike, other = make()
    with Drawing(least=9) as drawing:
        found, like, function = make()
    assert found.is_meta
    assert like.is_meta
    assert torch.equal(drawing.read(like), alike)
    assert torch.equal(drawing.read(found), one)
    assert torch.equal(drawing.read(found, [5, 2]), one[[5, 2]])
    assert torch.equal(function, other)
