"""The fused experts match transformers' loop over merged weights, and do no more work than necessary."""

import copy
from functools import cache

import pytest
import torch
from transformers import AutoModelForCausalLM

from benchmarks.experts.families import small
from moe_fragment.experts import grouped_mlp as fused
from moe_fragment.experts.activations import activation_function
from moe_fragment.experts.frozen import PROJECTIONS, factor_names
from moe_fragment.experts.grouped_matmul import MatmulKernel, grouped_mm
from moe_fragment.experts.kernels import GroupedKernel, run_experts
from moe_fragment.experts.pairs import sort_pairs
from moe_fragment.models.activation_checkpointing import recompute_layers
from moe_fragment.models.moe_layers import expert_layers
from tests.compiling import compiling
from tests.experts.test_cross_cluster import fragments
from tests.experts.test_shared_overlap import step

TOKENS = 23
TOP_K = 2
SCALING = 1.5


@cache
def stock_experts(family):
    torch.manual_seed(0)
    model = AutoModelForCausalLM.from_config(small(family), experts_implementation="eager")
    module = expert_layers(model)[0].module
    for parameter in module.parameters():
        parameter.data.normal_(std=0.2)
    return module


def add_lora(module, rank):
    module.requires_grad_(False)
    module.lora_scaling = {name: SCALING for name in PROJECTIONS if hasattr(module, name)}
    for name in module.lora_scaling:
        weight = getattr(module, name)
        count, outputs, inputs = (weight.mT if module.is_transposed else weight).shape
        for factor, shape in zip(factor_names(name), [(rank, inputs), (outputs, rank)], strict=True):
            setattr(module, factor, torch.nn.Parameter(0.2 * torch.randn(count, *shape)))


def reference(module, hidden_TD, slots_TK, weights_TK):
    merged = {}
    for name in getattr(module, "lora_scaling", ()):
        a, b = (getattr(module, factor) for factor in factor_names(name))
        update = SCALING * b @ a
        merged[name] = getattr(module, name) + (update.mT if module.is_transposed else update)
    held_TK = slots_TK < module.num_experts
    return torch.func.functional_call(module, merged, (hidden_TD, slots_TK * held_TK, weights_TK * held_TK))


def poisoning_matmul(x_PI, weight_EIO, ends_E):
    """Return NaN in the rows that a kernel leaves uninitialized."""
    y_PO = grouped_mm(x_PI, weight_EIO, ends_E)
    y_PO.data[int(ends_E[-1]) :] = torch.nan
    return y_PO


def build_case(family, trained):
    """Return an experts module, and tokens with their choices and weights. Some choices are for other ranks."""
    module = copy.deepcopy(stock_experts(family))
    torch.manual_seed(0)
    if trained not in ("all", "nothing"):
        add_lora(module, 3 if trained == "rank 3" else 8)
    for name, parameter in module.named_parameters():
        if trained in ("nothing", "frozen adapter"):
            parameter.requires_grad_(False)
        elif trained.endswith("biases") and name.endswith("bias"):
            parameter.requires_grad_(True)
    hidden_TD = torch.randn(TOKENS, module.config.hidden_size, requires_grad=True)
    weights_TK = torch.rand(TOKENS, TOP_K, requires_grad=True)
    slots_TK = torch.randint(1, module.num_experts + 3, (TOKENS, TOP_K)).clamp_max(module.num_experts)
    return module, (hidden_TD, slots_TK, weights_TK)


def assert_matches_a_loop(module, tokens, actual):
    hidden_TD, _, weights_TK = tokens
    inputs = [hidden_TD, weights_TK, *(stack for stack in module.parameters() if stack.requires_grad)]
    grad_TD = torch.randn_like(hidden_TD)
    outputs = (actual, reference(module, *tokens))
    results = [[output, *torch.autograd.grad(output, inputs, grad_TD)] for output in outputs]
    for ours, exact in zip(*results, strict=True):
        assert exact.any()
        assert (ours - exact).norm() <= 1e-5 * exact.norm()


@pytest.mark.parametrize("rows", ["exact", "padded", "chunked"])
@pytest.mark.parametrize("trained", ["all", "nothing", "rank 3", "rank 8 and biases", "frozen adapter"])
@pytest.mark.parametrize("family", ["qwen3_moe", "gpt_oss", "nemotron_h"])
def test_outputs_and_gradients_match_a_loop(family, trained, rows, monkeypatch):
    module, tokens = build_case(family, trained)
    hidden_TD, slots_TK, weights_TK = tokens
    matmul = MatmulKernel(poisoning_matmul)
    module.expert_kernel = GroupedKernel(matmul)
    if rows == "chunked":
        monkeypatch.setattr(fused, "CPU_CHUNK_ELEMENTS", 7 * hidden_TD.shape[1])
    if rows == "padded":
        pairs = sort_pairs(slots_TK, module.num_experts, None)
        activation = activation_function(module, None)
        actual = fused.grouped_mlp(module, activation, matmul, hidden_TD, weights_TK, pairs)
    else:
        actual = run_experts(module, *tokens)
    assert_matches_a_loop(module, tokens, actual)


@pytest.mark.slow
@pytest.mark.parametrize("trained", ["all", "nothing", "rank 3", "rank 8 and biases"])
@pytest.mark.parametrize("family", ["qwen3_moe", "gpt_oss", "nemotron_h"])
def test_each_pass_is_one_graph_for_any_number_of_tokens(family, trained):
    module, tokens = build_case(family, trained)
    fewer = [tensor[:9] for tensor in tokens]
    with compiling() as compiler:
        assert_matches_a_loop(module, tokens, run_experts(module, *tokens))
        assert_matches_a_loop(module, fewer, run_experts(module, *fewer))
    assert compiler.report.graphs == {"experts": 1, "experts' gradients": 1}
    assert compiler.report.compiled_calls == 4


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
@pytest.mark.parametrize("trained", ["all", "rank 8 and biases"])
@pytest.mark.parametrize("smallest_looped", [0, 2**15])
def test_weight_gradients_are_added_to_main_grad(trained, dtype, smallest_looped, monkeypatch):
    monkeypatch.setattr("moe_fragment.experts.grouped_matmul._SMALLEST_LOOPED_MATRIX", smallest_looped)
    module, (hidden_TD, slots_TK, weights_TK) = build_case("gpt_oss", trained)
    stacks = [stack for stack in module.to(dtype).parameters() if stack.requires_grad]

    def loss():
        return run_experts(module, hidden_TD.to(dtype), slots_TK, weights_TK).square().sum()

    for stack in stacks:
        stack.main_grad = torch.zeros_like(stack, dtype=torch.float32)
    expected = torch.autograd.grad(loss(), stacks)
    assert not any(stack.main_grad.any() for stack in stacks)
    for _ in range(2):
        loss().backward()
    for stack, gradient in zip(stacks, expected, strict=True):
        assert stack.grad is None
        assert gradient.any()
        torch.testing.assert_close(stack.main_grad.to(dtype), 2 * gradient)


def test_a_fused_kernel_gets_each_token_once_with_the_name_of_the_activation():
    calls = []
    for family in ("qwen3_moe", "gpt_oss"):
        module, tokens = build_case(family, "all")
        module.expert_kernel = lambda call: calls.append(call) or call.hidden_TD
        run_experts(module, *tokens)
    assert [call.activation for call in calls] == ["swiglu", None]
    assert all(call.slots_TK.shape == (TOKENS, TOP_K) for call in calls)


@pytest.mark.parametrize("kind", ["qwen3", "glm4"])
@pytest.mark.parametrize(("layout", "passes"), [("alone", 1), ("even", 2)])
def test_recomputation_skips_the_down_projection(kind, layout, passes):
    """Two clusters make one pass over their own tokens and one over the received tokens."""
    clusters, models = fragments(kind, layout)
    matmuls = []

    def counting_matmul(*operands):
        matmuls.append(operands)
        return grouped_mm(*operands)

    models[0].model.layers[0].mlp.experts.expert_kernel = GroupedKernel(MatmulKernel(counting_matmul))
    for model in models.values():
        recompute_layers(model)
    gradients = step(clusters, models)
    assert len(matmuls) == passes * (2 + 1 + 2)  # forward, recomputation and input gradients
    assert all(map(torch.equal, gradients, step(*fragments(kind, layout)), strict=True))


@pytest.mark.parametrize("layout", ["alone", "even"])
def test_recomputation_computes_outputs_that_a_later_operation_saves(layout):
    gradients = []
    for recomputes in (False, True):
        clusters, models = fragments("qwen3", layout)
        for model in models.values():
            model.model.layers[0].mlp.register_forward_hook(lambda _module, _inputs, output: output.sin())
            if recomputes:
                recompute_layers(model)
        gradients.append(step(clusters, models))
    assert all(map(torch.equal, *gradients, strict=True))
