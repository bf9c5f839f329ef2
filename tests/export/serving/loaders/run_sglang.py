"""Loads exports with SGLang's argument parser, model classes and LoRA manager. See `harness.py`."""

from __future__ import annotations

import sys
from typing import Any

import torch

from tests.export.serving.loaders.harness import MockPackages, Weights, compare_all


class _PageableMemory(torch.overrides.TorchFunctionMode):
    """Ignores requests for pinned memory, which needs an accelerator."""

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if function is torch.Tensor.pin_memory:
            return args[0]
        options = {name: value for name, value in (kwargs or {}).items() if name != "pin_memory"}
        return function(*args, **options)


def load(command: list[str]) -> Weights:
    """Return the weights with which an `sglang serve` command would compute."""
    from sglang.srt import runtime_context
    from sglang.srt.configs.load_config import LoadConfig
    from sglang.srt.configs.model_config import ModelConfig
    from sglang.srt.distributed import parallel_state
    from sglang.srt.hf_transformers import get_tokenizer
    from sglang.srt.model_loader import loader
    from sglang.srt.server_args import prepare_server_args

    options = ["--device", "cpu", "--dtype", "float16", "--disable-radix-cache"]
    arguments = prepare_server_args([*command[2:], *options])
    arguments.resolve_once()
    arguments.check_server_args()
    runtime_context.publish(arguments, role="scheduler", ranks=runtime_context.SpawnRanks(0))
    if not torch.distributed.is_initialized():
        parallel_state.init_distributed_environment(1, 0, f"file://{sys.argv[2]}.store", 0, "gloo")
        parallel_state.initialize_model_parallel()
    assert get_tokenizer(runtime_context.get_serving().tokenizer_path).encode("a")
    config = ModelConfig.from_server_args(arguments)
    model = loader._initialize_model(config, LoadConfig())
    model.load_weights(loader.DefaultModelLoader(LoadConfig())._get_all_weights(config, model))
    weights = dict(model.named_parameters())
    if adapters := runtime_context.get_lora().lora_paths:
        with _PageableMemory():
            _merge_adapter(model, config, arguments, adapters[0])
    return weights


def _merge_adapter(model: Any, config: Any, arguments: Any, adapter: Any) -> None:
    from sglang.srt.configs.load_config import LoadConfig
    from sglang.srt.lora.layers import FusedMoEWithLoRA
    from sglang.srt.lora.lora_manager import LoRAManager

    manager = LoRAManager(
        model, config.hf_config, 2, LoadConfig(), config.dtype, arguments, lora_paths=[adapter]
    )
    manager.fetch_new_loras({adapter.lora_id})
    slot = manager.memory_pool.get_buffer_id(adapter.lora_id)
    assert manager.loras[adapter.lora_id].scaling == 1
    for layers in manager.lora_modules:
        for layer in layers.values():
            base = layer.base_layer
            if isinstance(layer, FusedMoEWithLoRA):
                _add(base.w13_weight, layer.gate_up_lora_a_weights[slot], layer.gate_up_lora_b_weights[slot])
                _add(base.w2_weight, layer.down_lora_a_weights[slot], layer.down_lora_b_weights[slot])
            else:
                _add(base.weight, _buffer(layer, "A")[slot], _buffer(layer, "B")[slot], _slice_sizes(layer))


def _buffer(layer: Any, factor: str) -> torch.Tensor:
    return next(value for name, value in vars(layer).items() if name.startswith(f"{factor}_buffer"))


def _slice_sizes(layer: Any) -> list[int] | None:
    if first := getattr(layer, "first_output_dim", 0):
        return [first, len(layer.base_layer.weight) - first]
    return getattr(layer.base_layer, "output_sizes", None)


def _add(weight: torch.Tensor, a: torch.Tensor, b: torch.Tensor, sizes: list[int] | None = None) -> None:
    """Add the update of a fused layer, whose slices are concatenated in both `a` and `b`."""
    a_slices = a.float().split(b.shape[-1], dim=-2)
    b_slices = b.float().split(sizes or b.shape[-2] // len(a_slices), dim=-2)
    weight += torch.cat([b @ a for a, b in zip(a_slices, b_slices, strict=True)], dim=-2)


def main() -> None:
    sys.meta_path.insert(
        0,
        MockPackages(
            "torchvision._meta_registrations",
            "sgl_kernel",
            "tvm_ffi",
            "sglang.kernels.ops.communication",
            "xgrammar",
        ),
    )
    import xgrammar

    xgrammar.StructuralTag = dict  # pydantic needs a real type
    compare_all(load)


if __name__ == "__main__":
    main()
