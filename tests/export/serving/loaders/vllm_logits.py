"""Computes logits in fp32 with the model that a `vllm serve` command loads.

vLLM's model class, weight loader, norms, rotary embedding, router and MoE runner are real. Three kernels that its CUDA
build cannot run on a CPU are replaced: paged attention, the experts' matrix products, and the CPU's own linear layer.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch
import torch.nn.functional as F

from tests.export.serving.loaders.run_vllm import loaded_model, without_kernels


def attend(self: Any, query: torch.Tensor, key: torch.Tensor, value: torch.Tensor, **_: Any) -> torch.Tensor:
    heads = [each.reshape(len(query), -1, self.head_size).transpose(0, 1) for each in (query, key, value)]
    output = F.scaled_dot_product_attention(*heads, is_causal=True, scale=self.impl.scale, enable_gqa=True)
    return output.transpose(0, 1).flatten(1)


def apply_experts(
    self: Any, x: torch.Tensor, topk_weights: torch.Tensor, topk_ids: torch.Tensor, **_: Any
) -> torch.Tensor:
    gate, up = torch.einsum("td,tkid->tki", x, self.w13_weight[topk_ids]).chunk(2, dim=-1)
    outputs = torch.einsum("tki,tkdi->tkd", F.silu(gate) * up, self.w2_weight[topk_ids])
    return torch.einsum("tk,tkd->td", topk_weights, outputs)


def compute_logits(command: list[str], tokens: torch.Tensor) -> tuple[str, torch.Tensor]:
    """Return the name of the model's class, and the logits after each of the tokens."""
    from vllm.forward_context import set_forward_context
    from vllm.model_executor.layers.attention import Attention
    from vllm.model_executor.layers.fused_moe import RoutedExperts

    with (
        loaded_model([*command, '-cc.custom_ops=["none"]'], torch.float32) as (model, config, _),
        patch.object(Attention, "forward", attend),
        patch.object(RoutedExperts, "forward_modular", apply_experts),
        set_forward_context(None, config),
    ):
        for module in model.modules():
            module.cpu_linear = F.linear
        hidden = model(tokens, torch.arange(len(tokens)))
        return f"{type(model).__module__}.{type(model).__name__}", model.compute_logits(hidden)


def main() -> None:
    """Read the commands and the tokens from the JSON file `argv[1]`, and save the results as `argv[2]`."""
    request = json.loads(Path(sys.argv[1]).read_text())
    tokens = torch.tensor(request["tokens"])
    with without_kernels(), torch.no_grad():
        results = {name: compute_logits(command, tokens) for name, command in request["commands"].items()}
    torch.save(results, sys.argv[2])


if __name__ == "__main__":
    main()
