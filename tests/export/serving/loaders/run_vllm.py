"""Loads exports with vLLM's argument parser, model classes and LoRA manager. See `harness.py`."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import MagicMock, patch

import torch

from tests.export.serving.loaders.harness import MockPackages, Weights, compare_all


def load(command: list[str]) -> Weights:
    """Return the weights with which a `vllm serve` command would compute."""
    with loaded_model(command, torch.float16) as (model, config, arguments):
        weights = dict(model.named_parameters())
        if arguments.lora_modules:
            _merge_adapter(model, config, arguments.lora_modules[0])
    return weights


@contextmanager
def loaded_model(command: list[str], dtype: torch.dtype) -> Iterator[tuple[Any, Any, Any]]:
    """Provide the model that a `vllm serve` command loads, with vLLM's configuration and the parsed arguments."""
    from vllm import distributed
    from vllm.config import set_current_vllm_config
    from vllm.engine.arg_utils import AsyncEngineArgs
    from vllm.entrypoints.common.cli_args import make_arg_parser
    from vllm.model_executor.model_loader import get_model_loader
    from vllm.model_executor.model_loader.utils import initialize_model
    from vllm.tokenizers import cached_tokenizer_from_config
    from vllm.utils.argparse_utils import FlexibleArgumentParser
    from vllm.utils.torch_utils import set_default_torch_dtype

    options = ["--dtype", str(dtype).removeprefix("torch."), "--enforce-eager", "--language-model-only"]
    arguments = make_arg_parser(FlexibleArgumentParser()).parse_args([*command[2:], *options])
    arguments.model = arguments.model_tag
    config = AsyncEngineArgs.from_cli_args(arguments).create_engine_config()
    assert cached_tokenizer_from_config(config.model_config).encode("a")
    with set_current_vllm_config(config), set_default_torch_dtype(dtype):
        if not distributed.model_parallel_is_initialized():
            distributed.init_distributed_environment(1, 0, f"file://{sys.argv[2]}.store", 0, "gloo")
            distributed.initialize_model_parallel()
        model = initialize_model(config)
        get_model_loader(config.load_config).load_weights(model, config.model_config)
        yield model, config, arguments


def _merge_adapter(model: Any, config: Any, adapter: Any) -> None:
    from vllm.lora.layers import FusedMoEWithLoRA, fused_moe
    from vllm.lora.request import LoRARequest
    from vllm.lora.worker_manager import WorkerLoRAManager
    from vllm.model_executor.models.interfaces import supports_lora

    assert supports_lora(model)
    for module in model.modules():
        if hasattr(module, "w13_weight"):
            kernel = MagicMock(is_monolithic=False, impl=MagicMock(spec=fused_moe.FusedMoEKernelModularImpl))
            kernel.fused_experts = MagicMock(spec=fused_moe.LoRAExpertsMixin)
            module.quant_method.moe_kernel = kernel
    manager = WorkerLoRAManager(config, torch.device("cpu"), model.embedding_modules)
    manager.create_lora_manager(model, config)
    manager.add_adapter(LoRARequest(adapter.name, 1, adapter.path))
    for layer in model.lora_manager.modules.values():
        if isinstance(layer, FusedMoEWithLoRA):
            experts = layer.base_layer.routed_experts
            _add(experts.w13_weight, layer.w13_lora_a_stacked, layer.w13_lora_b_stacked)
            _add(experts.w2_weight, layer.w2_lora_a_stacked, layer.w2_lora_b_stacked)
        else:
            _add(layer.base_layer.weight, layer.lora_a_stacked, layer.lora_b_stacked)


def _add(weight: torch.Tensor, a_slices: Any, b_slices: Any) -> None:
    updates = [b[0].float() @ a[0].float() for a, b in zip(a_slices, b_slices, strict=True)]
    weight += torch.cat(updates, dim=-2).view_as(weight)


@contextmanager
def without_kernels() -> Iterator[None]:
    """Let vLLM's CUDA build configure a model for the CPU."""
    sys.meta_path.insert(0, MockPackages("torchvision._meta_registrations", "xgrammar"))
    from vllm.model_executor.layers.fused_moe import unquantized_fused_moe_method as method
    from vllm.model_executor.models import registry
    from vllm.platforms.cpu import CpuPlatform

    backend = (method.UnquantizedMoeBackend.TRITON, MagicMock(is_monolithic=lambda: False))
    with (
        patch.object(CpuPlatform, "check_and_update_config"),
        patch.object(method, "select_unquantized_moe_backend", return_value=backend),
        patch.object(registry, "_run_in_subprocess", lambda function: function()),
    ):
        yield


if __name__ == "__main__":
    with without_kernels():
        compare_all(load)
