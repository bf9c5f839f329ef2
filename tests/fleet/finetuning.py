"""A tiny pretrained checkpoint, and recipes that fine-tune it."""

import torch

from tests.train.runs import EVERYWHERE, recipe_for

LORA = {"lora": {"r": 4, "lora_alpha": 8}}
SLOW_LINK = {
    **EVERYWHERE,
    "sync": {"strategy": "local_sgd", "every": 3, "codec": "sign", "error_feedback": 1.0},
}
"""The sections that `init` writes for a slow link, with a shorter sync interval."""


def save_base(path, **config):
    """Write a bf16 Qwen2-MoE checkpoint with shared experts and tied embeddings."""
    from transformers import AutoModelForCausalLM

    from benchmarks.experts.families import small
    from moe_fragment.data.tokenizer import byte_tokenizer

    tokenizer = byte_tokenizer()
    fields = {"vocab_size": len(tokenizer), "num_experts": 6, "router_aux_loss_coef": 0.0, **config}
    torch.manual_seed(0)
    configuration = small("qwen2_moe", tie_word_embeddings=True, initializer_range=0.1, **fields)
    AutoModelForCausalLM.from_config(configuration, dtype=torch.bfloat16).save_pretrained(path)
    tokenizer.save_pretrained(path)
    return path


def finetune_recipe(home, base, model=LORA, **options):
    """Return a fine-tuning recipe. Its large epsilon keeps Adam from amplifying rounding in tiny gradients."""
    recipe = recipe_for(home, **{"steps": 4, "eps": 1e-5, "weight_decay": 0.0, **options})
    recipe["model"] = {"pretrained": str(base), **model}
    recipe["data"]["tokenizer"] = str(base)
    return recipe
