"""Compares each optimized operation on the first device with a plain version on the CPU.

Shape suffixes: T tokens, D model width, K experts per token, V vocabulary.
"""

from __future__ import annotations

import copy
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
import torch.nn.functional as F
from transformers import AutoModelForCausalLM, Qwen3MoeConfig

from moe_fragment.backends.expert_kernel import select_kernel
from moe_fragment.codecs import parse_codec
from moe_fragment.codecs.dispatch_quantization import VectorLayout
from moe_fragment.experts.kernels import run_experts
from moe_fragment.models.loss.chunked import ChunkedLogits, LogitTransform
from moe_fragment.models.moe_layers import expert_layers
from moe_fragment.optim.adamw import MIN_FUSED_CPU, AdamW
from moe_fragment.optim.muon import MuonAdamW, parameter_group, replace_with_updates
from moe_fragment.optim.muon_parameters import MatrixLayout
from moe_fragment.selftest.recipes import model_config
from moe_fragment.selftest.results import Result, check_errors
from moe_fragment.selftest.worker.attention import attention_errors
from moe_fragment.selftest.worker.comparison import (
    CPU,
    Errors,
    UnavailableError,
    gradient_error,
    relative_error,
    supported_precisions,
)
from moe_fragment.selftest.worker.devices import find_devices
from moe_fragment.selftest.worker.grouped_matmul import selected_matmul_errors
from moe_fragment.selftest.worker.quantized_experts import quantized_expert_errors
from moe_fragment.selftest.worker.recurrent import convolution_errors, delta_rule_errors, mamba2_errors
from moe_fragment.settings.dispatch_quantization import DISPATCH_FORMATS
from moe_fragment.settings.experts import ExpertsConfig
from moe_fragment.sync.outer_optimizer import OuterSGD
from moe_fragment.sync.state import checksum

_CODECS = ("bf16", "fp16", "fp8", "fp4", "int8", "int4", "int2", "sign", "sigma", "pursuit", "topk")


def check_kernel(name: str) -> Result:
    """Run the check with this name from `results.KERNELS`."""
    torch.manual_seed(0)
    try:
        errors = _CHECKS[name](torch.device(find_devices().kind))
        return check_errors({what: (error, tolerance) for what, error, tolerance in errors})
    except UnavailableError as reason:
        return Result("skipped", str(reason))


def _plain_experts(
    module: Any, hidden_TD: torch.Tensor, slots_TK: torch.Tensor, weights_TK: torch.Tensor
) -> torch.Tensor:
    total_TD = torch.zeros_like(hidden_TD)
    for index, (gate_up, down) in enumerate(zip(module.gate_up_proj, module.down_proj, strict=True)):
        gate, up = F.linear(hidden_TD, gate_up).chunk(2, dim=1)
        weight_T1 = (weights_TK * (slots_TK == index)).sum(1, keepdim=True)
        total_TD = total_TD + weight_T1 * F.linear(F.silu(gate) * up, down)
    return total_TD


def _experts(kernel: Any, device: torch.device) -> Errors:
    precisions, width, tokens, count = supported_precisions(), 64, 100, 8
    if kernel in ("triton", "sonicmoe"):
        if device.type == "cpu" or "bf16" not in precisions:
            raise UnavailableError("needs a GPU with bf16 arithmetic")
        precisions, width = {"bf16": precisions["bf16"]}, 512
    config = Qwen3MoeConfig(vocab_size=8, **model_config(width, layers=1, experts=count))
    plain: Any = expert_layers(AutoModelForCausalLM.from_config(config))[0].module
    inputs = [torch.randn(tokens, size, requires_grad=True) for size in (width, 2)]
    for precision, (dtype, tolerance) in precisions.items():
        module = copy.deepcopy(plain).to(device, dtype)
        try:
            select_kernel(ExpertsConfig(kernel=kernel), [module], device, lambda _: None)
        except (
            Exception
        ) as error:  # the type depends on what is missing: a GPU feature, a compiler or a download
            raise UnavailableError(str(error).partition("\n")[0]) from None
        moved = [tensor.detach().to(device, dtype).requires_grad_() for tensor in inputs]
        # Expert 0 never gets a token, and the index `count` stands for an expert on another rank.
        for case, first in (("trainable", 1), ("idle", count), ("frozen", 1)):
            slots_TK, trains = torch.randint(first, count + 1, (tokens, 2)), case != "frozen"
            module.requires_grad_(trains)
            actual = [run_experts(module, moved[0], slots_TK.to(device), moved[1]), *moved]
            expected = [_plain_experts(plain, inputs[0], slots_TK, inputs[1]), *inputs]
            if trains:
                actual += module.parameters()
                expected += plain.parameters()
            yield f"{case} experts in {precision}", gradient_error(actual, expected), tolerance


def _chunked_loss(device: torch.device) -> Errors:
    hidden_TD, weight_VD = torch.randn(100, 64).requires_grad_(), (torch.randn(3001, 64) / 8).requires_grad_()
    labels_T = torch.randint(3001, (100,))
    for precision, (dtype, tolerance) in supported_precisions().items():
        moved = [tensor.detach().to(device, dtype).requires_grad_() for tensor in (hidden_TD, weight_VD)]
        label_T1, logsumexp_T1 = ChunkedLogits.apply(*moved, None, labels_T.to(device), LogitTransform())
        plain_T = F.cross_entropy(F.linear(hidden_TD, weight_VD), labels_T, reduction="none")
        error = gradient_error([(logsumexp_T1 - label_T1).flatten(), *moved], [plain_T, hidden_TD, weight_VD])
        yield f"loss and gradients in {precision}", error, tolerance


def _adamw(device: torch.device) -> Errors:
    for name, size in (("fused", MIN_FUSED_CPU + 1), ("unfused", 10_001)):
        expected, actual = torch.zeros(size), torch.zeros(size, device=device)
        plain = torch.optim.AdamW([expected], lr=0.1, weight_decay=0.1, foreach=False)
        optimizer = AdamW([actual], lr=0.1, weight_decay=0.1)
        if name == "fused":
            optimizer.allow_fused(actual)
        for _ in range(3):
            expected.grad = torch.randn(size)
            actual.grad = expected.grad.to(device, copy=True)
            plain.step()
            optimizer.step()
        yield f"{name} update", relative_error(actual, expected), 1e-4


def _replica_steps(device: torch.device) -> Errors:
    """Replicas on different hardware stay equal only if the optimizers give the CPU's bits."""
    layout = MatrixLayout((2, 200, 1000), 0)
    gradients = torch.randn(2, layout.numel)

    def train(place: torch.device, dtype: torch.dtype) -> list[torch.Tensor]:
        weights = [torch.zeros(layout.numel, device=place) for _ in range(2)]
        matrices, vectors = weights
        groups = [parameter_group([matrices], 0.1, muon=True), parameter_group([vectors], 0.1, muon=False)]
        optimizer = MuonAdamW(groups, lr=0.1)
        for gradient in gradients:
            matrices.grad = gradient.to(place, copy=True)
            vectors.grad = gradient.to(place, copy=True)
            optimizer.add_momentum(matrices, matrices.grad)
            replace_with_updates([layout.view(matrices.grad)], dtype, reproducible=True)
            optimizer.step()
        return weights

    for precision, (dtype, _) in supported_precisions().items():
        results = zip(("Muon", "AdamW"), train(device, dtype), train(CPU, dtype), strict=True)
        for name, actual, expected in results:
            yield f"{name} in {precision} against the CPU", relative_error(actual, expected), 0.0


def _codecs(device: torch.device) -> Errors:
    vector = torch.randn(size := 50_003)
    for name in _CODECS:
        codec = parse_codec(name)
        payload = codec.encode(vector.to(device)).clone()
        decoded = codec.decode(payload, size).clone()
        # Replicas on different hardware stay equal only if they decode to the same bits.
        yield f"{name} decoding", relative_error(decoded, codec.decode(payload.cpu(), size)), 0.0
        # Encoders may round a tie differently, so compare how much they lose.
        lost = relative_error(codec.decode(codec.encode(vector), size), vector)
        yield f"{name} encoding", abs(relative_error(decoded, vector) / lost - 1), 0.05


def _token_packing(device: torch.device) -> Errors:
    hidden_TD, ids_TK = torch.randn(300, 256), torch.randint(64, (300, 2), dtype=torch.int32)
    for form in dict.fromkeys(
        form for level in DISPATCH_FORMATS.values() for form in (level.copied, level.summed)
    ):
        layout = VectorLayout(form, 256, torch.float32, (2, torch.int32))
        actual, expected = (
            layout.unpack(layout.start(hidden_TD.to(place), ids_TK.to(place)).wait().clone(), place)
            for place in (device, CPU)
        )
        name = f"{form.bits or 32}-bit{' rotated' if form.rotated else ''} tokens"
        yield name, relative_error(actual[0], expected[0]), 1e-2 if form.block else 0.0
        yield f"expert IDs of {name}", relative_error(actual[1], ids_TK), 0.0


def _outer_step(device: torch.device) -> Errors:
    outer, gradients = OuterSGD(), torch.randn(3, 300_001)
    expected, on_cpu, actual = (torch.zeros(300_001, device=place) for place in (CPU, CPU, device))
    plain = torch.optim.SGD([expected], lr=outer.learning_rate, momentum=outer.momentum, nesterov=True)
    velocity = cpu_velocity = None
    for gradient in gradients:
        velocity = outer.step_in_place(actual, velocity, gradient.to(device, copy=True))
        cpu_velocity = outer.step_in_place(on_cpu, cpu_velocity, gradient.clone())
        expected.grad = gradient
        plain.step()
    yield "weights against torch's SGD", relative_error(actual, expected), 1e-5
    yield "weights against the CPU", relative_error(actual, on_cpu), 0.0
    yield "checksum", float(checksum(actual, 0) != checksum(actual.cpu(), 0)), 0.0


_CHECKS: dict[str, Callable[[torch.device], Errors]] = {
    **{name: partial(_experts, name) for name in ("grouped_mm", "batched_mm", "triton", "sonicmoe")},
    "selected matmul": selected_matmul_errors,
    "quantized experts": quantized_expert_errors,
    "attention": attention_errors,
    "convolution": convolution_errors,
    "gated delta rule": partial(delta_rule_errors, "gated_delta_rule"),
    "Kimi delta rule": partial(delta_rule_errors, "kimi_delta_rule"),
    "Mamba-2": mamba2_errors,
    "chunked loss": _chunked_loss,
    "AdamW": _adamw,
    "optimizers on replicas": _replica_steps,
    "codecs": _codecs,
    "token packing": _token_packing,
    "outer step": _outer_step,
}
