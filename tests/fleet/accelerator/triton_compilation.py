"""Compiles the Triton grouped matmul for GPUs that this machine does not have. See `test_triton.py`.

A layer of experts runs forward and backward on the meta device, where reading a value on the host raises. Triton's own
launcher specializes and compiles each launch for the GPU that a stand-in driver reports, down to machine code.

Usage: `python -m tests.fleet.accelerator.triton_compilation CAPABILITY...`, such as `80 120`.
"""

import re
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace
from unittest import mock

import torch
import triton
from triton.backends.compiler import GPUTarget
from triton.runtime.jit import JITFunction

from moe_fragment.experts.delayed_wgrad import WgradQueue
from moe_fragment.experts.frozen import factor_names
from moe_fragment.experts.kernels import GroupedKernel, run_experts
from moe_fragment.experts.quantized_weight import QuantizedWeight
from moe_fragment.experts.triton_matmul import KERNEL
from moe_fragment.wire_formats.blocks import MXFP4
from tests.backends.test_expert_kernel import experts_module

SHARED_MEMORY_KIB = {80: 163, 86: 99, 89: 99, 90: 227, 100: 227, 103: 227, 120: 99, 121: 99}
"""The most shared memory per thread block, from the CUDA Programming Guide's table of compute capabilities."""
WIDTH = 2880
RANK = 8


@dataclass(frozen=True)
class Case:
    """A layer of gpt-oss-120b, and the launches of its forward and backward pass."""

    mode: str
    experts: int
    tokens: int
    launches: int


CASES = (
    Case("full", experts=16, tokens=8192, launches=6),
    Case("full", experts=128, tokens=512, launches=6),
    Case("delayed", experts=16, tokens=8192, launches=6),
    Case("lora", experts=16, tokens=8192, launches=17),
    Case("lora", experts=128, tokens=8192, launches=17),
    Case("quantized", experts=128, tokens=8192, launches=2 * (16 + 8)),  # one launch per piece
)


def build_layer(case: Case) -> torch.nn.Module:
    with torch.device("meta"):
        fields = {"hidden_size": WIDTH, "intermediate_size": WIDTH, "num_local_experts": case.experts}
        module = experts_module("gpt_oss", **fields).bfloat16()
        module.requires_grad_(case.mode in ("full", "delayed"))
        for name in ("gate_up_proj", "down_proj"):
            shape = getattr(module, name).shape[1:]
            if case.mode == "quantized":
                payloads = torch.empty(case.experts, MXFP4.payload_bytes(shape.numel()), dtype=torch.uint8)
                vars(module)[name] = QuantizedWeight(payloads, MXFP4, shape)
            if case.mode == "lora":
                vars(module).setdefault("lora_scaling", {})[name] = 2.0
                for factor, size in zip(
                    factor_names(name), ((RANK, shape[0]), (shape[1], RANK)), strict=True
                ):
                    setattr(module, factor, torch.nn.Parameter(torch.empty(case.experts, *size).bfloat16()))
    module.expert_kernel = GroupedKernel(KERNEL)
    return module


def run_layer(case: Case) -> None:
    module = build_layer(case)
    queue = WgradQueue(4, partial(torch.empty_like, dtype=torch.float32)) if case.mode == "delayed" else None
    module.wgrad_queue = queue
    hidden_TD = torch.empty(case.tokens, WIDTH, dtype=torch.bfloat16, device="meta", requires_grad=True)
    slots_TK = hidden_TD.new_empty(case.tokens, 4, dtype=torch.long)
    with mock.patch("torch._grouped_mm", side_effect=AssertionError("used torch's kernel")):
        run_experts(module, hidden_TD, slots_TK, hidden_TD.new_empty(case.tokens, 4)).sum().backward()
        if queue is not None:
            assert len(queue) == 2
            queue.run_all()


def spilled_bytes(kernel: triton.compiler.CompiledKernel) -> int:
    with tempfile.NamedTemporaryFile(suffix=".cubin") as file:
        file.write(kernel.asm["cubin"])
        file.flush()
        command = [triton.knobs.nvidia.cuobjdump.path, "--dump-resource-usage", file.name]
        return int(re.search(r"STACK:(\d+)", subprocess.check_output(command, text=True))[1])


def check_capability(capability: int) -> None:
    driver = SimpleNamespace(
        get_current_device=lambda: capability,  # Triton keeps one cache of kernels per device
        get_current_stream=lambda _device: None,
        get_current_target=lambda: GPUTarget("cuda", capability, 32),
    )
    triton.runtime.driver.set_active(driver)
    run = JITFunction.run
    launches = []

    def compile_only(function: JITFunction, *args: object, warmup: bool, **kwargs: object) -> None:
        launches.append(run(function, *args, warmup=True, **kwargs))

    with mock.patch.object(JITFunction, "run", compile_only):
        for case in CASES:
            before = len(launches)
            run_layer(case)
            assert len(launches) - before == case.launches, (case, len(launches) - before)
    kernels = {kernel.hash: kernel for kernel in launches}.values()
    for kernel in kernels:
        assert re.search(rf"\.target sm_{capability}a?\b", kernel.asm["ptx"])
        assert re.search(r"mma\.sync|wgmma|tcgen05\.mma", kernel.asm["ptx"]), "it uses no tensor cores"
    shared_kib = max(kernel.metadata.shared for kernel in kernels) / 1024
    spilled = max(map(spilled_bytes, kernels))
    print(
        f"sm{capability}: {len(kernels)} kernels, {shared_kib:.0f} KiB of shared memory, {spilled} bytes spilled"
    )
    assert shared_kib <= SHARED_MEMORY_KIB[capability]
    assert spilled == 0


if __name__ == "__main__":
    for argument in sys.argv[1:]:
        check_capability(int(argument))
