"""Deferred initialization is bit-identical to eager initialization."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from transformers import AutoModelForCausalLM

from benchmarks.experts.families import small
from moe_fragment.models import meta_init, rng_jump
from moe_fragment.models.meta_init import DeferredInit, DeferredWeights

FAMILIES = {
    "deepseek_v4": "some routers have a table",
    "gpt_oss": "biases of experts",
    "kimi_linear": "logarithms of random numbers",
    "nemotron_h": "state-space layers",
    "qwen3_moe": "an embedding with a row of zeros",
}
"""Model families with different initialization schemes."""


def build(family: str) -> tuple[Any, torch.Tensor]:
    """Return a model and the generator state after building it."""
    torch.manual_seed(3)
    config = small(family, pad_token_id=5)
    model = AutoModelForCausalLM.from_config(config, dtype=torch.float32, attn_implementation="eager")
    return model, torch.get_rng_state()


@pytest.mark.parametrize("family", FAMILIES)
@pytest.mark.parametrize("chunk", [64, meta_init.CHUNK_ELEMENTS])
@pytest.mark.slow
def test_weights_match_eager_initialization(family: str, chunk: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(meta_init, "CHUNK_ELEMENTS", chunk)
    whole, after = build(family)
    with DeferredInit(min_elements=17) as deferred:
        meta_model, stream = build(family)
    assert torch.equal(stream, after), "the generator must end in the same state"
    weights, meta_tensors = DeferredWeights(meta_model, deferred), 0
    for name, held in (*meta_model.named_parameters(), *meta_model.named_buffers()):
        expected = whole.state_dict(keep_vars=True).get(name)
        expected = whole.get_buffer(name) if expected is None else expected
        values = weights.read(name)
        assert (values is None) == (not held.is_meta)
        assert torch.equal(held if values is None else values, expected), name
        if values is not None and values.ndim > 1:
            some = [len(values) - 1, 0]
            assert torch.equal(weights.read(name, some), expected[some]), name  # type: ignore[arg-type]
        meta_tensors += held.is_meta
    assert meta_tensors > 10


@pytest.mark.parametrize("elements", [16, 17, 31, 64, 65, 79, 80, 81, 200])
def test_any_size_matches_across_chunk_boundaries(elements: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """The normal sampler resamples the last 16 elements for an incomplete block."""
    monkeypatch.setattr(meta_init, "CHUNK_ELEMENTS", 64)
    torch.manual_seed(1)
    expected, after = torch.empty(elements).normal_(1.0, 3.0), torch.rand(3)
    torch.manual_seed(1)
    with DeferredInit(min_elements=1) as deferred:
        actual = torch.empty(elements)
        actual.normal_(1.0, 3.0)
    assert actual.is_meta
    assert torch.equal(torch.rand(3), after)
    assert torch.equal(deferred.read(actual), expected)


@pytest.mark.parametrize(("before", "draws"), [(0, 2**21), (1, 3 * 2**21 + 77), (624, 2**23), (623, 5)])
def test_jumping_equals_drawing(before: int, draws: int) -> None:
    assert rng_jump.can_jump()
    jumped, drawn = (torch.Generator().manual_seed(7) for _ in range(2))
    torch.rand(before, generator=jumped)
    rng_jump.advance(jumped, draws)
    expected = torch.rand(before + draws + 2000, generator=drawn)[-2000:]
    assert torch.equal(torch.rand(2000, generator=jumped), expected)


@pytest.mark.parametrize("can_jump", [True, False])
def test_ranges_match_after_jumps(can_jump: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(meta_init, "CHUNK_ELEMENTS", 1024)
    monkeypatch.setattr(rng_jump, "MIN_JUMP_BITS", 14)
    monkeypatch.setattr(rng_jump, "can_jump", lambda: can_jump)

    def make() -> torch.Tensor:
        torch.manual_seed(1)
        stack = torch.empty(7, 9001).uniform_().normal_()
        stack[2].zero_()
        return stack

    expected, after = make(), torch.rand(3)
    with DeferredInit() as deferred:
        actual = make()
    assert torch.equal(torch.rand(3), after)
    for rows, low, high in ((None, 17_000, 63_007), ([6, 2, 0], 5000, 20_000), ([4], 9001, 9001)):
        wanted = expected[rows or ...].flatten()[low:high]
        assert torch.equal(deferred.read_range(actual, rows, low, high), wanted)


def test_a_range_costs_nothing_for_the_rest_of_the_tensor() -> None:
    """Drawing or allocating 30 billion numbers would fail this test."""
    with DeferredInit() as deferred:
        embedding = torch.empty(30_000_000, 1000).normal_()
        embedding[0].zero_()
    assert 0.9 < deferred.read(embedding, [29_999_999]).std() < 1.1


def test_operations_on_views_are_replayed() -> None:
    """Covers views, overwritten values, copies, `empty_like` and out-of-place operations."""

    def make() -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
        torch.manual_seed(1)
        one = torch.empty(6, 8).uniform_().normal_()
        one[2].zero_()
        one.t()[1:3].mul_(2.0)
        one[4].copy_(torch.arange(8.0))
        one[5].normal_()
        return one, torch.empty_like(one).fill_(3.0), torch.exp(one)

    one, alike, other = make()
    with DeferredInit(min_elements=9) as deferred:
        actual, like, function = make()
    assert actual.is_meta
    assert like.is_meta
    assert torch.equal(deferred.read(like), alike)
    assert torch.equal(deferred.read(actual), one)
    assert torch.equal(deferred.read(actual, [5, 2]), one[[5, 2]])
    assert torch.equal(function, other)
