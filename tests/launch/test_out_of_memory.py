"""Running out of device memory gives advice that applies to the recipe."""

from __future__ import annotations

import pytest
import torch

from moe_fragment.launch import out_of_memory
from moe_fragment.launch.out_of_memory import explain_out_of_memory, memory_overrides
from moe_fragment.launch.startup_phases import PHASES, STEP_COMPLETED
from moe_fragment.settings.fleet import FleetConfig
from moe_fragment.settings.recipe import Recipe
from moe_fragment.settings.spelling import apply_override

EXPERT_PARALLEL = "experts.expert_parallel=true"
SELECTIVE = "model.activation_checkpointing=selective"
HALF = "model.activation_checkpointing=0.5"
CHECKPOINTING = "model.activation_checkpointing=true"
ACCUMULATION = "train.gradient_accumulation_steps="
ZERO = "deepspeed.config.zero_optimization.stage="
OFFLOAD = "deepspeed.config.zero_optimization.offload_optimizer.device=cpu"
CUDA = "CUDA out of memory. Tried to allocate 2.00 GiB."
NCCL = "NCCL error in: NCCLUtils.cpp:94\nncclUnhandledCudaError: Call to CUDA function failed.\nLast error:\n"


def recipe_with(*overrides: str, accelerator: str = "h100") -> Recipe:
    data = {
        "name": "run",
        "topology": {"clusters": [{"name": "ada", "processes": 2, "accelerator": accelerator}]},
        "train": {"steps": 1, "global_batch_size": 8, "learning_rate": 0.1},
        "deepspeed": {"config": {"zero_optimization": {"stage": 1}, "bf16": {"enabled": True}}},
    }
    for override in overrides:
        apply_override(data, override)
    return Recipe.from_dict(data)


@pytest.mark.parametrize(
    ("overrides", "in_step", "expected"),
    [
        ([], False, [EXPERT_PARALLEL, f"{ZERO}2", OFFLOAD]),
        ([], True, [SELECTIVE, f"{ACCUMULATION}2", EXPERT_PARALLEL, f"{ZERO}2", OFFLOAD]),
        (["model.activation_checkpointing=0.25", f"{ACCUMULATION}4", OFFLOAD], True, [HALF, f"{ZERO}2"]),
        (
            ["model.activation_checkpointing=0.75", f"{ACCUMULATION}4", OFFLOAD],
            True,
            [CHECKPOINTING, f"{ZERO}2"],
        ),
        ([f"{ACCUMULATION}4", f"{ZERO}3", OFFLOAD], True, [CHECKPOINTING]),
        ([CHECKPOINTING, f"{ACCUMULATION}4", f"{ZERO}3", OFFLOAD], True, []),
        (["model={pretrained: lab/tiny, lora: {}}", EXPERT_PARALLEL], False, [f"{ZERO}3"]),
        (["deepspeed.config.pipeline.stages=2"], False, []),
        (
            ["deepspeed.clusters={ada: {zero_optimization: {stage: 3}}}", EXPERT_PARALLEL],
            False,
            ["deepspeed.clusters.ada.bf16.enabled=true"],
        ),
    ],
)
def test_only_new_and_valid_settings_are_named(
    overrides: list[str], in_step: bool, expected: list[str]
) -> None:
    assert memory_overrides(recipe_with(*overrides), "ada", in_step=in_step) == expected


@pytest.mark.parametrize("quantization", ["none", "int4"])
def test_frozen_experts_can_be_quantized(quantization: str) -> None:
    recipe = recipe_with(
        "model={pretrained: lab/tiny, lora: {}}", f"model.expert_quantization={quantization}"
    )
    _, record = explain_out_of_memory(torch.OutOfMemoryError(CUDA), recipe, "ada", 0)
    assert ("model.expert_quantization" in record.message) == (quantization == "none")


def test_frozen_replicas_can_be_quantized() -> None:
    recipe = Recipe.load("demo", ["experts.exchange=replicas", "sync.strategy=diloco"])
    assert "experts.replica_quantization=int4" in memory_overrides(
        recipe, recipe.fleet().names[0], in_step=False
    )


@pytest.mark.parametrize(
    ("phases", "code", "advice"),
    [
        (set(), 2, f"while loading the model; try {EXPERT_PARALLEL}"),
        ({*PHASES}, 2, f"in the first step; try {SELECTIVE}"),
        ({*PHASES, STEP_COMPLETED}, 1, f"during training; try {SELECTIVE}"),
    ],
)
def test_only_a_rank_that_has_trained_is_restarted(
    phases: set[str], code: int, advice: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(out_of_memory, "reached_phases", phases)
    actual, record = explain_out_of_memory(torch.OutOfMemoryError(CUDA), recipe_with(), "ada", 1)
    assert actual == code
    assert record.message.startswith(f"cluster ada, rank 1: out of device memory {advice}")
    assert record.detail == CUDA
    assert record.kind == ("out_of_memory_in_first_step" if "first step" in advice else "out_of_memory")


@pytest.mark.parametrize(
    "text",
    [
        "CUDA error: out of memory",
        "cuModuleLoadData failed with CUDA_ERROR_OUT_OF_MEMORY",
        "HIP error: hipErrorOutOfMemory",
        "CUBLAS_STATUS_ALLOC_FAILED",
        "cuDNN error: CUDNN_STATUS_INTERNAL_ERROR_DEVICE_ALLOCATION_FAILED",
        f"{NCCL}Cuda failure 2 'out of memory'",
        f"{NCCL}Failed to CUDA calloc 10485760 bytes",
        f"{NCCL}Failed to CUDA calloc async 608 bytes",
        f"{NCCL}Failed to CUDA malloc 2097152 bytes",
    ],
)
def test_wrapped_errors_of_libraries_are_recognized(text: str) -> None:
    error = ValueError("cleanup failed")
    assert explain_out_of_memory(error, recipe_with(), "ada", 0) is None
    error.__context__ = RuntimeError(text)
    _, record = explain_out_of_memory(error, recipe_with(), "ada", 0)
    assert record.detail == text.splitlines()[-1]


@pytest.mark.parametrize(
    "text",
    [
        "cuDNN error: CUDNN_STATUS_INTERNAL_ERROR_HOST_ALLOCATION_FAILED",
        f"{NCCL}Failed to CUDA host alloc 4096 bytes",
        f"{NCCL}Failed to malloc 4096 bytes",
        f"{NCCL}Cuda failure 'an illegal memory access was encountered'",
    ],
)
def test_other_errors_of_libraries_are_not_a_lack_of_device_memory(text: str) -> None:
    assert explain_out_of_memory(RuntimeError(text), recipe_with(), "ada", 0) is None


def test_host_memory_is_device_memory_only_on_a_cpu() -> None:
    with pytest.raises(RuntimeError) as raised:
        torch.empty(2**58)
    assert explain_out_of_memory(raised.value, recipe_with(), "ada", 0) is None
    _, record = explain_out_of_memory(raised.value, recipe_with(accelerator="cpu"), "ada", 0)
    assert "offload" not in record.message


def test_a_script_gets_no_recipe_fields() -> None:
    config = FleetConfig.from_dict({"name": "run", "topology": recipe_with().topology})
    _, record = explain_out_of_memory(torch.OutOfMemoryError(CUDA), config, "ada", 0)
    assert "a higher ZeRO stage" in record.message
    assert "=" not in record.message
