"""Plain DeepSpeed data parallelism, the baseline of speed comparisons."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import deepspeed
import torch


def build_plain_engine(
    model: torch.nn.Module, optimizer: torch.optim.Optimizer, config: Mapping[str, Any], clip_norm: float
) -> Any:
    """Wrap a complete model in a DeepSpeed engine that clips gradients and steps after every batch.

    `config` is a DeepSpeed configuration. Its ZeRO options other than the stage are reset to DeepSpeed's defaults.
    """
    full_config = {
        **config,
        "zero_optimization": {"stage": config["zero_optimization"]["stage"]},
        "steps_per_print": 10**9,
        "train_micro_batch_size_per_gpu": 1,
        "gradient_clipping": clip_norm,
    }
    return deepspeed.initialize(model=model, optimizer=optimizer, config=full_config)[0]
