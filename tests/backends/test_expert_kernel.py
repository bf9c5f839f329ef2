"""Every expert kernel matches the default one, or is refused before training."""

import copy
import importlib
from unittest import mock

import pytest
import torch
from transformers import AutoModelForCausalLM

from benchmarks.experts.families import small
from moe_fragment.backends.expert_kernel import select_kernel
from moe_fragment.experts.interface import experts
from moe_fragment.experts.kernels import ExpertKernel, kernel_of
from moe_fragment.models.moe_layers import expert_layers
from moe_fragment.schema import ConfigError
from moe_fragment.settings.experts import ExpertsConfig
from tests.train.runs import load, recipe_for


def experts_module(family="qwen3_moe", **options):
    torch.manual_seed(0)
    model = AutoModelForCausalLM.from_config(small(family, **options), attn_implementation="eager")
    return expert_layers(model)[0].module


def select(module, kernel):
    select_kernel(ExpertsConfig(kernel=kernel), [module], module.down_proj.device, pytest.fail)


def assert_parity(module, kernel, tolerance):
    """Compare outputs and gradients. Expert 0 gets no token, and in the second round no expert gets any."""
    plain, like = copy.deepcopy(module), module.down_proj
    select(module, kernel)
    assert kernel_of(module) != kernel_of(plain)
    inputs = [torch.randn(200, size).to(like).requires_grad_() for size in (module.config.hidden_size, 2)]
    grad_TD = torch.randn_like(inputs[0])
    for first in (1, module.num_experts):
        slots_TK = torch.randint(first, module.num_experts + 1, (200, 2), device=like.device)
        results = []
        for source in (module, plain):
            output = experts(source, inputs[0], slots_TK, inputs[1])
            weights = [weight for weight in source.parameters() if weight.requires_grad]
            results.append([output, *torch.autograd.grad(output, [*inputs, *weights], grad_TD)])
        for actual, expected in zip(*results, strict=True):
            assert (actual - expected).norm() <= tolerance * expected.norm()


@pytest.fixture
def triton_on_cpu(monkeypatch):
    """Replace DeepSpeed's two Triton launches with torch, and keep its argument checks and autograd function."""
    source = importlib.import_module("deepspeed.ops.triton_ops.group_gemm_triton")
    launch = mock.Mock(side_effect=torch._grouped_mm)
    monkeypatch.setattr(source, "_TRITON_AVAILABLE", True)
    monkeypatch.setattr(source, "_group_gemm", launch)
    monkeypatch.setattr(source, "_grouped_dw", lambda a, b, ends, _: torch._grouped_mm(a.T, b, ends))
    return launch


def test_batched_mm():
    assert_parity(experts_module(), "batched_mm", 1e-5)


@pytest.mark.parametrize("trainable", [True, False])
@pytest.mark.parametrize("family", ["qwen3_moe", "gpt_oss"])
def test_triton_wrapper(triton_on_cpu, family, trainable):
    assert_parity(experts_module(family).requires_grad_(trainable), "triton", 1e-5)
    assert triton_on_cpu.call_count == 1 + 4  # the trial, then both projections in both directions


def test_triton_leaves_oversized_tensors_to_torch(triton_on_cpu, monkeypatch):
    monkeypatch.setattr("moe_fragment.backends.deepspeed.triton_gemm._MAX_ELEMENTS", 100)
    assert_parity(experts_module(), "triton", 1e-5)
    triton_on_cpu.assert_not_called()


@pytest.mark.gpu
@pytest.mark.parametrize(("kernel", "trainable"), [("triton", True), ("triton", False), ("sonicmoe", True)])
def test_on_a_gpu(kernel, trainable):
    module = experts_module(hidden_size=512, moe_intermediate_size=256).to("cuda", torch.bfloat16)
    if kernel == "triton":
        pytest.importorskip("triton")
    else:
        try:
            select(copy.deepcopy(module), kernel)
        except ConfigError as error:
            pytest.skip(str(error))
    assert_parity(module.requires_grad_(trainable), kernel, 2e-2)


@pytest.mark.parametrize("obstacle", [None, "hopper", "fp32", "delay_wgrad", "no compiler"])
def test_auto_uses_triton_only_where_it_applies(obstacle, monkeypatch):
    from moe_fragment.backends.deepspeed import triton_gemm

    monkeypatch.setattr(triton_gemm, "is_preferred", lambda: obstacle != "hopper")
    monkeypatch.setattr(triton_gemm, "trial_error", lambda *_: obstacle)
    module, messages = experts_module().to(torch.float32 if obstacle == "fp32" else torch.bfloat16), []
    config = ExpertsConfig(defer=int(obstacle == "delay_wgrad"))
    select_kernel(config, [module], torch.device("cuda"), messages.append)
    assert (kernel_of(module) == ExpertKernel()) == bool(obstacle)
    assert bool(messages) == (obstacle in (None, "no compiler"))


@pytest.mark.parametrize(
    ("kernel", "family", "dtype", "trainable", "reason"),
    [
        ("triton", "qwen3_moe", torch.bfloat16, True, "cannot use triton on cpu"),
        ("sonicmoe", "qwen3_moe", torch.bfloat16, True, "sonic-moe.* requires"),
        ("sonicmoe", "qwen3_moe", torch.float32, True, "16-bit weights"),
        ("sonicmoe", "qwen3_moe", torch.bfloat16, False, "frozen experts"),
        ("sonicmoe", "gpt_oss", torch.bfloat16, True, "activation function of GptOssExperts"),
    ],
)
def test_unusable_kernel_is_refused(kernel, family, dtype, trainable, reason, monkeypatch):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    with pytest.raises(ConfigError, match=f"{reason}.*; set experts.kernel: auto"):
        select(experts_module(family).to(dtype).requires_grad_(trainable), kernel)


@pytest.mark.parametrize(
    ("section", "reason"),
    [({"kernel": "deepgemm"}, "no backward pass"), ({"kernel": "triton", "delay_wgrad": 2}, "cannot delay")],
)
def test_invalid_setting_is_refused(section, reason, tmp_path):
    with pytest.raises(ConfigError, match=reason):
        load({**recipe_for(tmp_path), "experts": section})
