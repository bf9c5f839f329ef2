"""Decides which linear layers tensor parallelism splits, and checks that a model allows it."""

from __future__ import annotations

from typing import Any

from torch import nn

from moe_fragment.models.moe_layers import expert_layers
from moe_fragment.schema import ConfigError

FAMILIES = ("moe_fragment", "glm4_moe", "granitemoe", "mixtral", "qwen2_moe", "qwen3_moe")
"""Model types whose attention treats heads independently and derives their number from the projections' outputs."""
COLUMN, ROW = 0, 1
"""The weight dimension that a column-parallel and a row-parallel layer split."""
_DIMENSIONS = {
    **dict.fromkeys(("q_proj", "k_proj", "v_proj", "gate_proj", "up_proj"), COLUMN),
    **dict.fromkeys(("o_proj", "down_proj"), ROW),
}
_FIELD = "deepspeed: tensor_parallel.autotp_size"


def split_dimensions(model: nn.Module) -> dict[str, int]:
    """Map each projection of attention, dense MLPs and shared experts to the weight dimension that is split."""
    return {
        path: _DIMENSIONS[name]
        for path, _ in model.named_modules()
        if (name := path.rpartition(".")[2]) in _DIMENSIONS
    }


def check_splittable(model: Any, size: int, *, expert_parallel: bool) -> None:
    """Raise `ConfigError` unless groups of `size` ranks can train `model` with tensor parallelism."""
    config = model.config
    if config.model_type not in FAMILIES:
        raise ConfigError(
            f"{_FIELD}: attention can be split by head in {', '.join(FAMILIES)}, but not in {config.model_type}; "
            "remove tensor_parallel, and shard the model with ZeRO stage 3 or experts.expert_parallel"
        )
    widths = {"num_key_value_heads": config.num_key_value_heads, "hidden_size": config.hidden_size}
    outside_zero: set[nn.Parameter] = set()
    for path, dimension in split_dimensions(model).items():
        linear = model.get_submodule(path)
        widths[f"the width of {path}"] = linear.weight.shape[dimension]
        outside_zero |= {linear.weight, linear.bias} if dimension == COLUMN else {linear.weight}
    for name, width in widths.items():
        if width % size:
            raise ConfigError(
                f"{_FIELD}: expected a divisor of {name} ({width}), got {size}; every rank needs an equal part"
            )
    if expert_parallel:
        outside_zero |= {weight for layer in expert_layers(model) for _, weight in layer.stacked()}
    if not any(weight.requires_grad and weight not in outside_zero for weight in model.parameters()):
        raise ConfigError(
            f"{_FIELD}: DeepSpeed needs a trainable parameter that is not split between ranks; change "
            "model.freeze so that a norm is trained, or remove tensor_parallel"
        )
