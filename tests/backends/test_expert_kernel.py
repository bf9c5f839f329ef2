"""Every expert kernel matches the default one, or is refused before training."""

import copy
import sys
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
from transformers import AutoModelForCausalLM

from benchmarks.experts.families import small
from benchmarks.experts.quantized_weights import random_weight
from moe_fragment.backends import gpu_kernel
from moe_fragment.backends.expert_kernel import select_kernel
from moe_fragment.experts.grouped_matmul import MatmulKernel, grouped_mm, weight_gradient
from moe_fragment.experts.kernels import GroupedKernel, kernel_of, run_experts
from moe_fragment.models.moe_layers import expert_layers
from moe_fragment.schema import ConfigError
from moe_fragment.settings.experts import ExpertsConfig
from moe_fragment.wire_formats.blocks import MXFP4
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
            output = run_experts(source, inputs[0], slots_TK, inputs[1])
            weights = [weight for weight in source.parameters() if weight.requires_grad]
            results.append([output, *torch.autograd.grad(output, [*inputs, *weights], grad_TD)])
        for actual, expected in zip(*results, strict=True):
            assert (actual - expected).norm() <= tolerance * expected.norm()


TRITON = MatmulKernel(mock.sentinel.matmul, mock.sentinel.weight_gradient, mock.sentinel.matmul_into)


@pytest.fixture
def select_on_gpu(monkeypatch):
    """Return a function that selects the kernel for a GPU of some compute capability, and returns the messages."""

    def select_for(module, capability, *, triton=TRITON, hip=None, dtype=None, **settings):
        monkeypatch.setattr(torch.cuda, "get_device_capability", lambda _: divmod(capability, 10))
        monkeypatch.setattr(torch.version, "hip", hip)
        monkeypatch.setattr(gpu_kernel, "load_triton_kernel", lambda *_: triton)
        messages = []
        select_kernel(ExpertsConfig(**settings), [module], torch.device("cuda"), messages.append, dtype)
        return messages

    return select_for


def test_batched_mm():
    assert_parity(experts_module(), "batched_mm", 1e-5)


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


@pytest.mark.parametrize("capability", [80, 86, 89, 90, 100, 103, 110, 120, 121])
def test_every_nvidia_gpu_from_ampere_on_gets_a_fused_kernel(select_on_gpu, capability):
    """torch's kernel is fused only for bf16 on compute capabilities 9 and 10."""
    module = experts_module().bfloat16()
    in_bf16 = MatmulKernel(matmul_into=TRITON.matmul_into) if capability in (90, 100, 103) else TRITON
    for delay_wgrad in (0, 2):
        messages = select_on_gpu(module, capability, delay_wgrad=delay_wgrad)
        assert kernel_of(module).matmul == in_bf16
        assert messages == (["experts use the triton kernel"] if in_bf16 is TRITON else [])
    select_on_gpu(module.half(), capability)
    assert kernel_of(module).matmul == TRITON
    module.bfloat16().down_proj_lora_A = torch.nn.Parameter(torch.empty(8, 8, 24))  # an adapter in fp32
    select_on_gpu(module, capability)
    assert kernel_of(module).matmul == TRITON


@pytest.mark.parametrize(
    ("capability", "options", "cause"),
    [
        (75, {}, "Ampere generation or later"),
        (90, {"dtype": torch.float32}, "got torch.float32; train in bf16"),
        (94, {"hip": "7.2"}, "on ROCm; try experts.kernel: triton"),
        (120, {"triton": "Triton failed: no C compiler"}, "no C compiler"),
        (120, {"kernel": "grouped_mm"}, "experts.kernel is grouped_mm; set it to auto"),
    ],
)
def test_a_gpu_without_a_fused_kernel_warns(select_on_gpu, capability, options, cause):
    module = experts_module().bfloat16()
    [warning] = select_on_gpu(module, capability, **options)
    assert warning.startswith("experts run one matmul per expert")
    assert warning.endswith(cause)
    assert kernel_of(module) == GroupedKernel()


def test_hopper_misses_triton_only_for_quantized_experts(select_on_gpu):
    module = experts_module().bfloat16()
    assert select_on_gpu(module, 90, triton="Triton failed") == []
    vars(module)["down_proj"] = random_weight(MXFP4, 8, torch.Size([32, 32]))
    [warning] = select_on_gpu(module, 90, triton="Triton failed", dtype=torch.bfloat16)
    assert "quantized experts wait for the GPU" in warning


@pytest.mark.parametrize("fault", [None, "output", "gradient", "accumulation"])
def test_the_trial_rejects_a_kernel_with_wrong_results(fault, monkeypatch):
    def matmul(x, weight, ends):
        return grouped_mm(x, weight, ends) + int(fault == "output")

    def gradient(left, right, ends, total):
        total = None if fault == "accumulation" else total
        return weight_gradient(left, right, ends, total) * (2 if fault == "gradient" else 1)

    kernel = MatmulKernel(matmul, gradient)
    monkeypatch.setitem(sys.modules, "moe_fragment.experts.triton_matmul", SimpleNamespace(KERNEL=kernel))
    loaded = gpu_kernel.load_triton_kernel(torch.device("cpu"), torch.bfloat16)
    assert loaded is kernel if fault is None else "computed a wrong result" in loaded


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
    [
        ({"kernel": "deepgemm"}, "no backward pass"),
        ({"kernel": "sonicmoe", "delay_wgrad": 2}, "cannot delay"),
    ],
)
def test_invalid_setting_is_refused(section, reason, tmp_path):
    with pytest.raises(ConfigError, match=reason):
        load({**recipe_for(tmp_path), "experts": section})
