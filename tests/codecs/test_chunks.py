"""Codecs give the same bits in chunks as on the whole vector, with bounded scratch memory."""

from __future__ import annotations

from typing import Any

import pytest
import torch

from moe_fragment.codecs import ErrorFeedback, chunks, parse_codec
from moe_fragment.codecs.scratch import Scratch
from moe_fragment.codecs.stages.pursuit import _extract_atom
from tests.codecs.test_codec import FORMATS, SPARSIFIERS, scratch_bytes

STEP = 1024
BOUNDED: list[Any] = [*FORMATS, *([sparsifier, "int8"] for sparsifier in SPARSIFIERS[1:])]
BOUNDED += [{name: {"block": 37}} for name in ("fp4", "int2", "sign", "sigma")]
BOUNDED += [{"topk": {"k": 3, "block": 37}}]
WHOLE_VECTOR_STATISTICS: list[Any] = [{"sign": {"block": None}}, {"sigma": {"block": None}}]


def gaussian(size: int, seed: int = 0) -> torch.Tensor:
    return torch.randn(size, generator=torch.Generator().manual_seed(seed))


@pytest.mark.parametrize("spec", BOUNDED + WHOLE_VECTOR_STATISTICS, ids=str)
@pytest.mark.parametrize("size", [8 * STEP, 9 * STEP + 77])
def test_chunked_equals_whole(spec: Any, size: int, monkeypatch: pytest.MonkeyPatch) -> None:
    vector = gaussian(size) * torch.linspace(0.1, 3, size)
    vector[STEP - 5 : 2 * STEP + 5] = 0

    def results(step: int) -> torch.Tensor:
        monkeypatch.setattr(chunks, "CHUNK_ELEMENTS", step)
        codec = parse_codec(spec)
        feedback = ErrorFeedback(size, 0.9)
        feedback.load(0.3 * vector)
        payload = feedback.encode(codec, vector, seed=3, gradient=gaussian(size, 1))
        feedback.commit()
        return torch.cat(
            [part.view(torch.uint8) for part in (payload, codec.decode(payload, size), feedback.state)]
        )

    assert torch.equal(results(STEP), results(16 * STEP))


@pytest.mark.parametrize("spec", [spec for spec in BOUNDED if "pursuit" not in str(spec)], ids=str)
def test_scratch_is_independent_of_the_vector_size(spec: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """`pursuit` is left out, because it unpacks its whole payload at once."""
    monkeypatch.setattr(chunks, "CHUNK_ELEMENTS", STEP)
    held_bytes = []
    for size in (8 * STEP, 24 * STEP):
        codec = parse_codec(spec)
        ErrorFeedback(size, 1.0).encode(codec, gaussian(size))
        held_bytes.append(scratch_bytes(codec))
    assert held_bytes[1] <= 1.2 * held_bytes[0]  # a sparsifier may keep less than one chunk


@pytest.mark.parametrize("device", ["cpu", "cuda"])
@pytest.mark.parametrize("block", [1, 3, 96, 1000, 4097, 65535, 10**7 + 1])
def test_chunks_are_bounded_for_any_block(block: int, device: str) -> None:
    usual, step = (chunks.chunk_size(30 * 10**9, torch.device(device), unit) for unit in (None, block))
    assert usual <= 1 << 24
    assert usual / 2 < step <= max(usual, 8 * block)
    assert step % block == step % 8 == 0


def test_corruption_in_the_last_chunk_leaves_the_total_unchanged(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chunks, "CHUNK_ELEMENTS", STEP)
    codec = parse_codec("int4")
    total = torch.zeros(3 * STEP)
    payload = codec.encode(gaussian(3 * STEP))
    payload[-1] = 0xFF
    with pytest.raises(ValueError, match="corrupt payload"):
        codec.add(payload, total)
    assert not total.any()


def test_fp4_rounds_up_exactly_at_each_midpoint() -> None:
    levels = torch.tensor([0.0, *(2.0**-power for power in range(6, -1, -1))])
    midpoints = (levels[1:] + levels[:-1]) / 2
    codec = parse_codec("fp4")
    vector = torch.cat([levels, midpoints, midpoints.nextafter(levels[0])])
    for sign in (1, -1):
        decoded = codec.decode(codec.encode(sign * vector), len(vector))
        assert torch.equal(decoded, sign * torch.cat([levels, levels[1:], levels[:-1]]))


def test_pursuit_breaks_ties_like_argmax() -> None:
    residual_WBG = gaussian(8 * 50 * 4).round().view(8, 50, 4) / 4
    expected = residual_WBG.abs().argmax(0)
    assert torch.equal(_extract_atom(residual_WBG, Scratch())[2].long() >> 1, expected)
