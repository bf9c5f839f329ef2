"""Norms and scaling of merged ranges equal those of the single shards."""

import math
import random

import pytest
import torch

from moe_fragment.sync.buffer_ranges import BufferRanges, squared_norms
from moe_fragment.sync.sharded_state import Shard

SIZE = 7
SHARDS = [Shard(f"w{flat}#{slot}", 0, SIZE, flat, slot * SIZE) for flat in range(3) for slot in range(20)]


@pytest.mark.parametrize("count", [0, 1, 30, 55, 60])
def test_ranges_match_a_mask(count, monkeypatch):
    monkeypatch.setattr("moe_fragment.sync.norms.CHUNK", 32)
    values = torch.randn(3, 20 * SIZE, generator=torch.Generator().manual_seed(count))
    shards = random.Random(count).sample(SHARDS, count)
    mask = torch.zeros_like(values, dtype=torch.bool)
    for shard in shards:
        mask[shard.flat, shard.position : shard.position + shard.size] = True
    ranges = BufferRanges(shards)

    expected = [float(part.double().square().sum()) for part in (values[mask], values)]
    assert squared_norms(list(values), ranges, BufferRanges(SHARDS)) == pytest.approx(expected, rel=1e-6)

    scaled = torch.where(mask, values * 0.3, values)
    ranges.scale(list(values), 0.3)
    assert torch.equal(values, scaled)


@pytest.mark.parametrize("device", ["cpu", pytest.param("cuda", marks=pytest.mark.gpu)])
def test_norm_of_a_long_vector_is_accurate_and_finds_corruption(device):
    values = torch.randn(2**22 + 5, generator=torch.Generator().manual_seed(0)).to(device)
    ranges = BufferRanges([Shard("w", 0, len(values), 0, 0)])
    assert squared_norms([values], ranges) == pytest.approx([float(values.double().square().sum())], rel=1e-6)
    for corrupt in (1e30, math.inf, math.nan):
        values[-1] = corrupt
        assert not math.isfinite(*squared_norms([values], ranges))


def test_adjacent_experts_form_one_range():
    assert len(BufferRanges(SHARDS).views(list(torch.zeros(3, 20 * SIZE)))) == 3
