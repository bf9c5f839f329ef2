"""Summing expert outputs by token matches a sum over a [tokens, top-k, width] buffer, without that buffer."""

import pytest
import torch

from benchmarks.train.kernels import peak_tensor_bytes
from moe_fragment.experts.kernels import run_experts
from moe_fragment.experts.pairs import gather_and_sum, sort_pairs
from moe_fragment.models.moe_layers import expert_layers
from tests.fleet.models import EXPERTS, build


@pytest.mark.parametrize("share", [0.0, 0.4, 1.0])
@pytest.mark.parametrize("top_k", [2, 8])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_sum_is_bit_identical_to_the_padded_sum(dtype, top_k, share):
    torch.manual_seed(0)
    held_TK = torch.rand(50, top_k) < share
    all_TKD = torch.randn(50, top_k, 256, dtype=dtype)
    slots_TK = torch.randint(EXPERTS, held_TK.shape).masked_fill(~held_TK, EXPERTS)
    pairs = sort_pairs(slots_TK, EXPERTS, int(held_TK.sum()))
    actual = gather_and_sum(all_TKD.flatten(0, 1)[pairs.position_P], pairs, slots_TK, dtype)
    expected = (all_TKD * held_TK.unsqueeze(2)).sum(1)
    assert torch.equal(actual, expected)


def test_experts_on_other_ranks_take_no_memory():
    module = expert_layers(build("qwen3", hidden_size=128))[0].module
    hidden_TD, weights_TK = torch.randn(2048, 128, requires_grad=True), torch.rand(2048, 8)
    slots_TK = torch.full((2048, 8), EXPERTS)
    slots_TK[::4, 0] = 0
    peak = peak_tensor_bytes(lambda: run_experts(module, hidden_TD, slots_TK, weights_TK).sum().backward())
    assert peak < 4 * hidden_TD.nbytes
