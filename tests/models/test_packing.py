"""Packed, padded and padding-free batches give the loss of their examples run one by one."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
import torch
import transformers
from torch.nn.utils.rnn import pad_sequence
from transformers import AutoModelForCausalLM

from benchmarks.experts.families import small
from moe_fragment.data.batch import EXAMPLE_START, NO_LOSS, PADDING, Batch
from moe_fragment.integrations.checks import check_padding_free
from moe_fragment.models.loss import micro_batch_losses
from moe_fragment.models.packing import (
    LEAKS,
    PACKABLE,
    PACKABLE_WITH_MASK,
    SPARSE_MASK_IGNORES_POSITIONS,
    batch_layout,
    check_packing,
)
from moe_fragment.schema import ConfigError

EXAMPLES = torch.randint(0, 60, (26,), generator=torch.Generator().manual_seed(0)).split([5, 9, 4, 8])
PACKED, UNPACKED = [[0, 1], [2, 3]], [[0], [1], [2], [3]]
QUICK = {"moe_fragment", "granitemoe", "qwen3_moe", "mixtral"}
SHORT_WINDOWS = {
    "layer_types": ["compressed_sparse_attention", "heavily_compressed_attention"],
    "compress_rates": {"compressed_sparse_attention": 2, "heavily_compressed_attention": 3},
    "o_lora_rank": 8,
    "o_groups": 2,
}
"""DeepSeek-V4 with compression windows that are shorter than the examples."""


def sequences(groups: list[list[int]]) -> torch.Tensor:
    """Encode the examples with a prompt of two tokens."""
    encoded = [example.clone() for example in EXAMPLES]
    for tokens in encoded:
        tokens[:2] |= NO_LOSS
        tokens[0] |= EXAMPLE_START
    return pad_sequence([torch.cat([encoded[index] for index in group]) for group in groups], True, PADDING)


def configure(family: str, **options: Any) -> Any:
    """Return a small configuration. transformers omits Mistral 4 from its automatic class, and the loader adds it."""
    if family == "mistral4":
        AutoModelForCausalLM.register(
            transformers.Mistral4Config, transformers.Mistral4ForCausalLM, exist_ok=True
        )
    return small(family, **options)


def build(family: str, **options: Any) -> Any:
    torch.manual_seed(0)
    model = AutoModelForCausalLM.from_config(configure(family, **options), dtype=torch.float32).eval()
    for parameter in model.requires_grad_(False).parameters():
        parameter.add_(0.1 * torch.randn_like(parameter))
    return model


def reference_loss(model: Any) -> Any:
    logits = torch.cat([model(example[None], use_cache=False).logits[0, 1:-1] for example in EXAMPLES])
    labels = torch.cat([example[2:] for example in EXAMPLES])
    return pytest.approx(float(torch.nn.functional.cross_entropy(logits, labels, reduction="sum")), rel=2e-6)


def loss(model: Any, *batches: Batch) -> float:
    return sum(float(micro_batch_losses(model, batch, auxiliary=False).total) for batch in batches)


@pytest.mark.parametrize(
    "family",
    [*sorted(QUICK), *(pytest.param(name, marks=pytest.mark.slow) for name in sorted(PACKABLE - QUICK))],
)
def test_packed_and_unpacked_batches_give_the_same_loss(family: str) -> None:
    model = build(family)
    check_packing(model.config)
    expected = reference_loss(model)
    for groups in (PACKED, UNPACKED):
        for batch in (Batch.of(sequences(groups), 0, "padded"), Batch.of(sequences(groups), 0, "flat")):
            assert loss(model, batch) == expected
            assert loss(model, *batch.parts(3)) == expected


@pytest.mark.parametrize("family", sorted(PACKABLE_WITH_MASK))
def test_sparse_attention_keeps_examples_apart_or_refuses_packing(family: str) -> None:
    model = build(family, index_topk=3, index_n_heads=16, index_head_dim=16)
    layout = batch_layout(model.config, "sdpa")
    expected = reference_loss(model)
    assert loss(model, Batch.of(sequences(UNPACKED), 0, layout)) == expected
    packed_loss = loss(model, Batch.of(sequences(PACKED), 0, layout))
    if SPARSE_MASK_IGNORES_POSITIONS:
        assert packed_loss != expected
        with pytest.raises(ConfigError, match=r"since transformers 5\.26, .*; set data\.packing: false$"):
            check_packing(model.config, "sdpa")
    else:
        assert packed_loss == expected
        check_packing(model.config, "sdpa")


@pytest.mark.parametrize(
    "family",
    [
        "deepseek_v4",
        *(pytest.param(name, marks=pytest.mark.slow) for name in sorted(LEAKS.keys() - {"deepseek_v4"})),
    ],
)
def test_a_family_that_leaks_is_padded_and_refuses_packing_with_the_cause(family: str) -> None:
    model = build(family, **(SHORT_WINDOWS if family == "deepseek_v4" else {}))
    layout = batch_layout(model.config, "sdpa")
    assert loss(model, Batch.of(sequences(UNPACKED), 0, layout)) == reference_loss(model)
    assert loss(model, Batch.of(sequences(PACKED), 0, layout)) != reference_loss(model)
    with pytest.raises(
        ConfigError, match=rf"^data\.packing: .* {family} model: {LEAKS[family]}; set .* false$"
    ):
        check_packing(model.config, "sdpa")


def test_a_padding_free_trainer_is_refused_for_a_family_that_leaks() -> None:
    def check(family: str, padding_free: bool) -> None:
        model = SimpleNamespace(config=small(family))
        check_padding_free(SimpleNamespace(model=model, padding_free=padding_free))

    check("deepseek_v4", padding_free=False)
    check("qwen3_next", padding_free=True)
    with pytest.raises(ConfigError, match="compressed attention .* padding_free=False$"):
        check("deepseek_v4", padding_free=True)


@pytest.mark.parametrize("family", ["qwen3_moe", "moe_fragment"])
def test_padding_does_not_enter_the_router_loss(family: str) -> None:
    model = build(family, router_aux_loss_coef=1.0).train()
    first, second = (micro_batch_losses(model, Batch.of(sequences(UNPACKED), pad)) for pad in (0, 7))
    assert float(first.total) == pytest.approx(float(second.total), rel=1e-6)
    assert first.total > first.cross_entropy + 1


def test_short_examples_need_no_padding_and_logits_only_where_there_is_a_loss() -> None:
    model, shapes = build("granitemoe"), []
    model.lm_head.register_forward_hook(lambda _module, _inputs, logits: shapes.append(logits.shape))
    batch = Batch.of(sequences(UNPACKED), 0, "auto")
    loss(model, batch)
    assert (batch.input_ids.shape, shapes) == ((1, 22), [(18, 64)])
    assert len(Batch.of(sequences([[1] * 400, [1] * 390]), 0, "auto").input_ids) == 2
