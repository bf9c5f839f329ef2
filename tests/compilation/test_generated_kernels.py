"""Inductor's kernels for the codecs and the experts, on the inputs that a run's own check may not meet."""

import shutil

import pytest
import torch

from moe_fragment.codecs import parse_codec
from moe_fragment.codecs.dispatch_quantization import VectorLayout
from moe_fragment.experts.grouped_mlp import _weighted_activation
from moe_fragment.settings.dispatch_quantization import DISPATCH_FORMATS
from tests.compiling import compiling

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(600),
    pytest.mark.skipif(not shutil.which("c++"), reason="Inductor needs a C++ compiler"),
]


@pytest.mark.parametrize("name", ["int8", "int4"])
def test_sync_codecs_give_the_bits_of_eager_mode(name):
    codec = parse_codec(name)
    generator = torch.Generator().manual_seed(0)
    noise = torch.randn(50_003, generator=generator)
    ties = torch.arange(-254, 255).repeat(40) / 2
    vectors = [noise, noise * 1e-42, noise * 1e37, noise[:20_000] ** 9, ties, torch.zeros(20_000)]

    payloads = [codec.encode(vector).clone() for vector in vectors]
    decoded = [
        codec.decode(payload, len(vector)).clone() for payload, vector in zip(payloads, vectors, strict=True)
    ]
    with compiling(backend="inductor") as compiler:
        for vector, payload, expected in zip(vectors, payloads, decoded, strict=True):
            assert torch.equal(
                codec.decode(payload, len(vector)).view(torch.int32), expected.view(torch.int32)
            )
            # Only the sender chooses the sign of a scale that is zero.
            assert torch.equal(codec.decode(codec.encode(vector), len(vector)), expected)
    assert compiler.report.graphs.keys() == {"sync scales", "sync quantization", "sync dequantization"}
    assert not compiler.report.failures


@pytest.mark.parametrize("level", ["int8", "int4_int8"])
def test_dispatch_keeps_non_finite_tokens_non_finite(level):
    layout = VectorLayout(DISPATCH_FORMATS[level].copied, 200, torch.bfloat16)
    rows = torch.randn(50, 200, generator=torch.Generator().manual_seed(0)).bfloat16()

    def round_trip():
        return layout.unpack(layout.start(rows).wait().clone(), rows.device)[0]

    expected = round_trip()
    with compiling(backend="inductor") as compiler:
        torch.testing.assert_close(round_trip(), expected)
        rows[:3, 7] = torch.tensor([torch.nan, torch.inf, -torch.inf])
        rows[3] = 0
        decoded = round_trip()
    assert (compiler.report.eager_calls, compiler.report.failures) == ({}, {})
    assert not decoded[:3].isfinite().any()
    assert not decoded[3].any()


def test_uninitialized_padding_of_the_experts_gets_zero_gradients():
    up = torch.randn(20, 16).bfloat16()
    up[15:] = torch.nan
    inputs = (up.requires_grad_(), torch.rand(20, 1, requires_grad=True))
    is_padding = (torch.arange(20) >= 15).unsqueeze(1)
    with compiling(backend="inductor") as compiler:
        inner = _weighted_activation(torch.nn.functional.silu, *inputs, is_padding)
    assert compiler.report.compiled_calls == 1
    for result in (inner, *torch.autograd.grad(inner, inputs, up.detach())):
        assert result[:15].isfinite().all()
        assert not result[15:].any()
