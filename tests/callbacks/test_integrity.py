"""A seal notices every single bit, and text is held against what was read before."""

from __future__ import annotations

import math

import pytest
import torch

from moe_fragment.callbacks.integrity import IntegrityMonitor, UsualText, flipped_bit, seal
from moe_fragment.data.corpus import prose_documents
from moe_fragment.models.loss import Batch


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_seal_says_which_bit_flipped(dtype: torch.dtype) -> None:
    weights = torch.randn(300, 7, generator=torch.Generator().manual_seed(0)).to(dtype)
    bits = 8 * weights.element_size()
    (before,) = seal([weights])
    for bit in range(bits):
        other = weights.clone()
        other.view(-1).view(torch.uint8)[61 * bit * weights.element_size() + bit // 8] ^= 1 << bit % 8
        assert flipped_bit(before, seal([other])[0], bits) == bit
    assert flipped_bit(before, seal([weights * 1.3])[0], bits) is None
    assert seal([weights.clone(), torch.zeros(0)]) == [before, 0]


def test_the_same_tokens_in_another_order_surprise() -> None:
    text, usual = torch.arange(40).repeat(4, 300), UsualText()
    found = [usual.surprise([Batch.of(text, 0)]) for _ in range(7)]
    assert all(map(math.isnan, found[0]))
    assert usual.surprise([Batch.of(text.flip(1), 0)])[0] > found[-1][0] + 5
    assert all(map(math.isnan, usual.surprise([Batch.of(text[:0], 0)])))


def test_shuffled_text_has_no_order() -> None:
    data = "".join(prose_documents()["text"]).encode()[: 21 * 4096]
    *texts, last = torch.tensor([*data]).view(21, 4, 1024)
    usual = UsualText()
    orders = [usual.surprise([Batch.of(text, 0)])[1] for text in texts]
    shuffled = last[:, torch.randperm(1024, generator=torch.Generator().manual_seed(0))]
    assert min(orders[5:]) > 1
    assert abs(usual.surprise([Batch.of(shuffled, 0)])[1]) < 0.15


def test_the_rank_that_is_furthest_off_is_told() -> None:
    seen = torch.tensor(
        [[0.1, 4.0, 1.0, 0.01, 0], [0.3, math.nan, math.nan, 0.001, 0], [0.2, 6.0, 2.0, 0.01, 0]],
        dtype=torch.float64,
    )
    assert IntegrityMonitor.scalars(seen, 0.01) == {
        "read_s": 0.3,
        "data_surprise": 5.0,
        "data_order": 1.5,
        "applied_learning_rate": 0.001,
    }
