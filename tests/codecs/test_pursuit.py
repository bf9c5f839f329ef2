"""Tests for the matching-pursuit codec: bit rate, gradient weighting and corrupt payloads."""

from __future__ import annotations

import pytest
import torch

from moe_fragment.codecs import ErrorFeedback, parse_codec


def noise(*shape, seed=0):
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed))


def residual(codec, vector, **options):
    return vector - codec.decode(codec.encode(vector, **options), vector.numel()).view_as(vector)


@pytest.mark.parametrize(("bits", "most"), [(0.05, 0.97), (0.32, 0.78), (1, 0.44), (2, 0.21)])
def test_bit_rate_and_distortion(bits, most):
    """The rate-distortion bound for Gaussian data is 4 ** -bits."""
    codec, vector = parse_codec({"pursuit": {"bits": bits}}), noise(100_003)
    assert 8 * len(codec.encode(vector)) / len(vector) == pytest.approx(bits, abs=0.002)
    assert 4**-bits < residual(codec, vector).square().mean() < most


def test_blocks_with_larger_gradients_get_more_bits():
    codec, vector, gradient = parse_codec({"pursuit": {"bits": 0.3}}), noise(200, 64), noise(200, 64, seed=1)
    gradient[20:] /= 100
    assert residual(codec, vector)[:20].square().mean() > 0.7
    assert residual(codec, vector, gradient=gradient.flatten())[:20].square().mean() < 0.15


@pytest.mark.parametrize("value", [0.0, 1e-44, torch.nan, torch.inf])
def test_degenerate_gradient_is_ignored(value):
    codec, vector = parse_codec("pursuit"), noise(6400)
    assert torch.equal(codec.encode(vector, gradient=torch.full_like(vector, value)), codec.encode(vector))


@pytest.mark.slow
def test_error_feedback_eventually_covers_every_block():
    codec, change = parse_codec({"pursuit": {"bits": 0.3}}), noise(1280)
    gradient = torch.logspace(0, -2, 1280)
    feedback, arrived = ErrorFeedback(1280, 1.0), torch.zeros(1280)
    for _ in range(500):
        codec.add(feedback.encode(codec, change, gradient=gradient), arrived, weight=1 / 500)
        feedback.commit()
    assert (arrived - change).view(-1, 64).square().mean(1).max() < 0.02


@pytest.mark.parametrize("tally", [[0x00, 0x00], [0xFF, 0xFF], [0x7F, 0x00], [0x00, 0x7F]])
def test_invalid_atom_counts_are_rejected(tally):
    codec = parse_codec("pursuit")
    payload = codec.encode(noise(512))  # seven atoms, eight blocks
    payload[4:6] = torch.tensor(tally, dtype=torch.uint8)
    with pytest.raises(ValueError, match="corrupt payload"):
        codec.decode(payload, 512)
