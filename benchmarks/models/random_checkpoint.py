"""Writes checkpoints that have the shape of a published model and random weights, without a download."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from moe_fragment.planning.catalogue.models import models

QWEN = "Qwen3-30B-A3B"
GPT_OSS = "gpt-oss-20b"
_POOL_ELEMENTS = 4_194_301
"""A prime, so that the rows and experts that repeat the pool all begin at different places in it."""
_STANDARD_DEVIATION = 0.02


def published_config(name: str) -> dict[str, Any]:
    """Return the transformers configuration of `QWEN` or `GPT_OSS`, with the sizes in the planner's catalogue."""
    shape = models()[name].shape
    sizes = {
        "hidden_size": shape.hidden_size,
        "num_hidden_layers": shape.num_layers,
        "num_attention_heads": shape.num_heads,
        "num_key_value_heads": shape.num_kv_heads,
        "head_dim": shape.head_dim,
        "num_experts_per_tok": shape.top_k,
        "vocab_size": shape.vocab_size,
    }
    families = {
        QWEN: {
            "model_type": "qwen3_moe",
            "num_experts": shape.num_experts,
            "moe_intermediate_size": shape.moe_intermediate_size,
            "norm_topk_prob": True,
        },
        GPT_OSS: {
            "model_type": "gpt_oss",
            "num_local_experts": shape.num_experts,
            "intermediate_size": shape.moe_intermediate_size,
        },
    }
    return sizes | families[name]


def save_config(fields: Mapping[str, Any], tokenizer: Any, directory: Path) -> Any:
    """Write a model without its weights, and return its configuration."""
    from transformers import AutoConfig

    config = AutoConfig.for_model(**fields, dtype="bfloat16", eos_token_id=tokenizer.eos_token_id)
    config.save_pretrained(directory)
    tokenizer.save_pretrained(directory)
    return config


def save_random_checkpoint(
    fields: Mapping[str, Any], tokenizer: Any, directory: Path, dtype: str = "bfloat16"
) -> None:
    """Write a model. Its weights repeat a pool of random numbers, because drawing billions takes minutes."""
    import torch
    from transformers import AutoModelForCausalLM
    from transformers.utils import logging

    unfinished = directory.with_name(f"{directory.name}.unfinished")
    config = save_config(fields, tokenizer, unfinished)
    with torch.device("meta"):
        model = AutoModelForCausalLM.from_config(config, dtype=getattr(torch, dtype))
    model.to_empty(device="cpu").requires_grad_(False)
    normal = torch.randn(_POOL_ELEMENTS, generator=torch.Generator().manual_seed(0))
    offset = 0
    for name, weight in model.named_parameters():
        if weight.dim() == 1:
            weight.fill_(1.0 if "norm" in name else 0.0)
            continue
        # Large embeddings keep the tokens distinct in all layers, so that every expert gets some.
        scale = 1.0 if "embed_tokens" in name else _STANDARD_DEVIATION
        pool = (normal.roll(-offset)[: weight.numel()] * scale).bfloat16()
        for part in weight.view(-1).split(_POOL_ELEMENTS):
            part.copy_(pool[: len(part)])
        offset = (offset + weight.numel()) % _POOL_ELEMENTS
    logging.disable_progress_bar()
    model.save_pretrained(unfinished, max_shard_size="4GB")
    unfinished.rename(directory)
