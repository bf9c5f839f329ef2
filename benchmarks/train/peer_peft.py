"""Builds a recipe's LoRA model with transformers and peft, optionally with Liger's kernels.

Shape suffixes: B rows, S tokens per row.
"""

from __future__ import annotations

import os

import peft
import torch
from torch import Tensor
from transformers import MODEL_FOR_CAUSAL_LM_MAPPING, AutoConfig, AutoModelForCausalLM

from benchmarks.train.peer_loop import Peer
from moe_fragment.settings.model import ModelConfig


def build_peer(settings: ModelConfig, device: torch.device, dtype: torch.dtype, *, uses_liger: bool) -> Peer:
    """Return the model `settings.pretrained`, with adapters on its attention and its routed experts.

    With Liger, a model that cannot use SDPA also gets FlexAttention instead of transformers' eager attention.
    """
    assert settings.lora is not None
    model_class = MODEL_FOR_CAUSAL_LM_MAPPING[type(AutoConfig.from_pretrained(settings.pretrained))]
    model = AutoModelForCausalLM.from_pretrained(
        settings.pretrained,
        dtype=dtype,
        device_map=device,
        attn_implementation="flex_attention" if uses_liger and not model_class._supports_sdpa else None,
        experts_implementation="grouped_mm",
    )
    if uses_liger:
        # Tuning the MoE kernels would compile about 160 variants, which takes minutes.
        os.environ.setdefault("LIGER_FUSED_MOE_AUTOTUNE", "0")
        from liger_kernel.transformers import _apply_liger_kernel_to_instance

        _apply_liger_kernel_to_instance(model)
    if settings.activation_checkpointing is True:
        model.activation_checkpointing_enable()
    adapters = peft.LoraConfig(
        r=settings.lora.r,
        lora_alpha=settings.lora.lora_alpha,
        target_modules=["q_proj", "k_proj", "v_proj", "o_proj"],
        target_parameters=["experts.gate_up_proj", "experts.down_proj"],
    )
    adapted = peft.get_peft_model(model, adapters).train()

    def loss(ids_BS: Tensor, labels_BS: Tensor) -> Tensor:
        with torch.autocast(device.type, torch.bfloat16, enabled=dtype == torch.bfloat16):
            return adapted(input_ids=ids_BS, labels=labels_BS, shift_labels=labels_BS, use_cache=False).loss

    return Peer(model=adapted, embedding=model.get_input_embeddings(), loss=loss)
