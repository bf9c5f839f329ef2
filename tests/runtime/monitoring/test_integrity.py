"""Checksums detect every single bit flip, and the bigram model detects unusual data."""

from __future__ import annotations

import math

import pytest
import torch

from moe_fragment.data.corpus import prose_documents
from moe_fragment.models.loss import Batch
from moe_fragment.runtime.monitoring.integrity import BigramModel, IntegrityMonitor, flipped_bit
from moe_fragment.runtime.monitoring.weight_checksums import Checksums, read_checksums


def checksums(tensors):
    (by_name,) = read_checksums(Checksums({str(index): tensor for index, tensor in enumerate(tensors)}))
    return list(by_name.values())


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_checksum_identifies_the_flipped_bit(dtype: torch.dtype) -> None:
    weights = torch.randn(300, 7, generator=torch.Generator().manual_seed(0)).to(dtype)
    bits = 8 * weights.element_size()
    (before,) = checksums([weights])
    for bit in range(bits):
        other = weights.clone()
        other.view(-1).view(torch.uint8)[61 * bit * weights.element_size() + bit // 8] ^= 1 << bit % 8
        assert flipped_bit(before, checksums([other])[0], bits) == bit
    assert flipped_bit(before, checksums([weights * 1.3])[0], bits) is None
    assert checksums([weights.clone(), torch.zeros(0)]) == [before, 0]


def test_reordered_tokens_are_unlikely() -> None:
    text, bigrams = torch.arange(40).repeat(4, 300), BigramModel()
    scores = [bigrams.surprise([Batch.of(text, 0)]) for _ in range(7)]
    assert all(map(math.isnan, scores[0]))
    assert bigrams.surprise([Batch.of(text.flip(1), 0)])[0] > scores[-1][0] + 5
    assert all(map(math.isnan, bigrams.surprise([Batch.of(text[:0], 0)])))


def test_shuffled_text_has_no_order() -> None:
    data = "".join(prose_documents()["text"]).encode()[: 21 * 4096]
    *texts, last = torch.tensor([*data]).view(21, 4, 1024)
    bigrams = BigramModel()
    orders = [bigrams.surprise([Batch.of(text, 0)])[1] for text in texts]
    shuffled = last[:, torch.randperm(1024, generator=torch.Generator().manual_seed(0))]
    assert min(orders[5:]) > 1
    assert abs(bigrams.surprise([Batch.of(shuffled, 0)])[1]) < 0.15


def test_scalars_report_the_worst_rank() -> None:
    observations = torch.tensor(
        [[0.1, 4.0, 1.0, 0.01, 0], [0.3, math.nan, math.nan, 0.001, 0], [0.2, 6.0, 2.0, 0.01, 0]],
        dtype=torch.float64,
    )
    assert IntegrityMonitor.scalars(observations, 0.01) == {
        "read_s": 0.3,
        "data_surprise": 5.0,
        "data_order": 1.5,
        "applied_learning_rate": 0.001,
    }
