"""Writes the small chat model that the fine-tuning checks start from, so that they need no download."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from transformers import AutoModelForCausalLM, Qwen3MoeConfig

from moe_fragment.data.tokenizer import byte_tokenizer

_CHAT_TEMPLATE = (
    "{% for message in messages %}{{ message.role }}: {{ message.content }}{{ eos_token }}{% endfor %}"
    "{% if add_generation_prompt %}assistant: {% endif %}"
)


def save_base_model(directory: Path, fields: Mapping[str, Any]) -> None:
    """Save a Qwen3-MoE with these configuration fields and seeded bf16 weights, and a byte tokenizer."""
    tokenizer = byte_tokenizer()
    tokenizer.chat_template = _CHAT_TEMPLATE
    tokenizer.save_pretrained(directory)
    torch.manual_seed(0)
    config = Qwen3MoeConfig(vocab_size=len(tokenizer), **fields)
    AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16).save_pretrained(directory)
