"""Configurations as their publishers write them are accepted, trained and exported, or refused with the cause."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from transformers import AutoModelForCausalLM

from benchmarks.models.fine_tune import TOLERANCE, fine_tune
from benchmarks.models.published import publish, refusal
from benchmarks.models.reference import compute_logits, load_model, relative_error
from benchmarks.models.shrink import VISION_SIZES
from benchmarks.weights.stored_formats import published_format
from moe_fragment.building.models import build_meta_model
from moe_fragment.export import export
from moe_fragment.models.moe_layers import top_k_of
from moe_fragment.models.pretrained.config import add_version_4_keys, apply_overrides, causal_lm_config
from moe_fragment.models.pretrained.loading import Pretrained, load_weights
from moe_fragment.models.shape import shape_of_dict
from moe_fragment.schema import ConfigError
from tests.export.test_tokens import follow_card
from tests.fleet.harness import Fleets
from tests.train.published import edit_config, edit_tensors, finetune, tensors_of

SIZES = {"vocab_size": 320, "hidden_size": 64, "intermediate_size": 32, "moe_intermediate_size": 32}
LATENT = SIZES | {
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "num_key_value_heads": 2,
    "q_lora_rank": 32,
    "kv_lora_rank": 32,
    "qk_nope_head_dim": 16,
    "qk_rope_head_dim": 16,
    "v_head_dim": 16,
    "n_routed_experts": 4,
    "num_experts_per_tok": 3,
    "n_group": 1,
    "topk_group": 1,
    "max_position_embeddings": 512,
}
YARN = {"type": "yarn", "factor": 4.0, "original_max_position_embeddings": 128}
GEMMA_4 = {
    "model_type": "gemma4",
    "architectures": ["Gemma4ForConditionalGeneration"],
    "vision_config": VISION_SIZES,
    "text_config": SIZES
    | {
        "model_type": "gemma4_text",
        "num_hidden_layers": 2,
        "layer_types": ["sliding_attention", "full_attention"],
        "sliding_window": 32,
        "hidden_size_per_layer_input": 0,
        "num_attention_heads": 2,
        "num_key_value_heads": 2,
        "num_global_key_value_heads": 1,
        "attention_k_eq_v": True,
        "head_dim": 16,
        "global_head_dim": 32,
        "enable_moe_block": True,
        "num_experts": 4,
        "top_k_experts": 3,
    },
}
"""Its top-k has a name of its own, and its head sizes differ between layers."""
KIMI_K2 = LATENT | {
    "model_type": "kimi_k2",
    "architectures": ["DeepseekV3ForCausalLM"],
    "first_k_dense_replace": 1,
    "rope_scaling": YARN,
    "quantization_config": {"quant_method": "fp8", "weight_block_size": [128, 128]},
}
"""Transformers knows its architecture, but not its model type."""
MISTRAL_SMALL_4 = {
    "model_type": "mistral3",
    "architectures": ["Mistral3ForConditionalGeneration"],
    "tie_word_embeddings": False,
    "quantization_config": {"quant_method": "fp8", "activation_scheme": "static", "weight_block_size": None},
    "text_config": LATENT
    | {"model_type": "mistral4", "rope_parameters": YARN | {"rope_theta": 1e4, "llama_4_scaling_beta": 0.1}},
}
"""`AutoModelForCausalLM` lacks the class of its text model."""
MINIMAX_M3 = {
    "model_type": "minimax_m3_vl",
    "tie_word_embeddings": False,
    "text_config": SIZES
    | {
        "num_hidden_layers": 2,
        "moe_layer_freq": [0, 1],
        "dense_intermediate_size": 96,
        "shared_intermediate_size": 32,
        "num_attention_heads": 2,
        "num_key_value_heads": 2,
        "num_local_experts": 4,
        "num_experts_per_tok": 3,
        "sparse_attention_config": {"sparse_attention_freq": [0, 1], "sparse_num_index_heads": 2},
    },
}
"""Only the multimodal class of transformers knows the names of its tensors."""
QWEN_3_8 = {
    "model_type": "qwen4_exp",
    "tie_word_embeddings": False,
    "text_config": SIZES
    | {
        "model_type": "qwen4_exp_text",
        "num_hidden_layers": 2,
        "layer_types": ["linear_attention", "linear_attention"],
        "linear_num_key_heads": 2,
        "linear_num_value_heads": 2,
        "linear_key_head_dim": 8,
        "linear_value_head_dim": 8,
        "num_attention_heads": 2,
        "num_key_value_heads": 2,
        "num_experts": 4,
        "num_experts_per_tok": 3,
        "shared_expert_intermediate_size": 32,
        "hc_lowrank": 8,
        "eos_token_id": 257,
        "ple_layer_ids": [2],
        "ple_embed_dim": 64,
        "ngram_vocab_size_base": 500,
        "split_ngram_parts": 16,
    },
}
"""One layer has an n-gram table, which is stored in shards."""
HUNYUAN = SIZES | {
    "model_type": "hunyuan",
    "architectures": ["HunYuanMoEV1ForCausalLM"],
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "num_experts": 4,
    "moe_topk": [3, 3],
    "rope_scaling": {"type": "dynamic", "alpha": 1000.0, "factor": 1.0},
}
"""It lacks `head_dim`, without which transformers cannot build it."""
MODELS = pytest.mark.parametrize(
    "content",
    [GEMMA_4, KIMI_K2, MISTRAL_SMALL_4, MINIMAX_M3],
    ids=["gemma_4", "kimi_k2", "mistral_small_4", "minimax_m3"],
)


@MODELS
def test_the_text_model_and_its_top_k_are_found(content: dict[str, Any]) -> None:
    assert top_k_of(causal_lm_config(content)) == 3
    shape = shape_of_dict(content)
    assert shape is not None
    assert (shape.num_experts, shape.top_k) == (4, 3)


@pytest.mark.slow
@MODELS
def test_inits_recipe_trains_and_exports_the_model(
    content: dict[str, Any], fleets: Fleets, tmp_path: Path
) -> None:
    base, plain = publish(content, published_format("lab/model", content), tmp_path)
    comparison = fine_tune(fleets(1, 1), base, plain, tmp_path)
    assert not comparison.problem, comparison


@pytest.mark.slow
@pytest.mark.parametrize("content", [GEMMA_4, KIMI_K2], ids=["gemma_4", "kimi_k2"])
def test_the_card_of_an_adapter_loads_it_onto_the_base(content: dict[str, Any], tmp_path: Path) -> None:
    unquantized = {field: value for field, value in content.items() if field != "quantization_config"}
    base, _ = publish(unquantized, "plain", tmp_path)
    trained = finetune(tmp_path, base, lora={"target_modules": ["o_proj"]})
    export(tmp_path / "run", tmp_path / "adapter", adapter=True)
    loaded = follow_card(tmp_path / "adapter")["model"].float()
    assert relative_error(compute_logits(loaded), compute_logits(trained)) < TOLERANCE


@pytest.mark.slow
def test_a_table_that_is_stored_in_shards_is_loaded_and_exported(tmp_path: Path) -> None:
    base, plain = publish(QWEN_3_8, "plain", tmp_path)
    loaded = load_weights(str(base), attention="eager")
    assert relative_error(compute_logits(loaded), compute_logits(load_model(plain))) < TOLERANCE
    trained = finetune(tmp_path, base, freeze=["experts"])
    export(tmp_path / "run", tmp_path / "out")
    assert relative_error(compute_logits(load_model(tmp_path / "out")), compute_logits(trained)) < TOLERANCE

    shard = next(key for key in tensors_of(base) if ".shard_11." in key)
    edit_tensors(base, {shard: None})
    with pytest.raises(ConfigError, match="ngram_embedding.* of shape"):
        Pretrained(str(base)).open_weights()


@pytest.mark.slow
def test_init_refuses_a_weight_that_no_rank_can_hold(tmp_path: Path) -> None:
    table = {"ngram_vocab_size_base": 20_000_000, "ple_embed_dim": 4096}
    layers = {"num_hidden_layers": 48, "layer_types": ["linear_attention"] * 48}
    content = QWEN_3_8 | {"text_config": QWEN_3_8["text_config"] | table | layers}
    assert "a single weight takes 163.8 GB" in refusal("lab/model", content, tmp_path)


@pytest.mark.parametrize(
    ("content", "field"),
    [
        (HUNYUAN, "head_dim"),
        (LATENT | {"model_type": "dots1", "first_k_dense_replace": 0}, "n_shared_experts"),
    ],
    ids=["hunyuan", "dots1"],
)
def test_a_missing_field_is_named(content: dict[str, Any], field: str, tmp_path: Path) -> None:
    cause = f"lacks {field}, .* set model.config.{field}"
    with pytest.raises(ConfigError, match=cause):
        shape_of_dict(content)
    with pytest.raises(ConfigError, match=cause):
        build_meta_model(causal_lm_config(content), "sdpa")
    (tmp_path / "config.json").write_text(json.dumps(content))
    with pytest.raises(ConfigError, match=cause):
        Pretrained(str(tmp_path), {"num_hidden_layers": 1})


@pytest.mark.slow
def test_an_override_supplies_a_missing_field(tmp_path: Path) -> None:
    base, plain = publish(HUNYUAN | {"head_dim": 32}, "plain", tmp_path)
    edit_config(base, "head_dim")
    loaded = load_weights(str(base), attention="eager", overrides={"head_dim": 32})
    assert relative_error(compute_logits(loaded), compute_logits(load_model(plain))) < TOLERANCE
    trained = finetune(tmp_path, base, config={"head_dim": 32}, lora={"target_modules": ["o_proj"]})
    export(tmp_path / "run", tmp_path / "out")
    assert relative_error(compute_logits(load_model(tmp_path / "out")), compute_logits(trained)) < TOLERANCE

    with pytest.raises(ConfigError, match="of shape .* expected"):
        Pretrained(str(base), {"head_dim": 16}).open_weights()
    with pytest.raises(ConfigError, match="changes the shape"):
        Pretrained(str(base), {"head_dim": 32, "num_experts": 3})


def test_the_keys_for_transformers_4_keep_a_derived_rotary_factor() -> None:
    exported = json.loads(json.dumps(MISTRAL_SMALL_4))
    add_version_4_keys(exported)
    assert "rope_scaling" in exported["text_config"]
    assert causal_lm_config(exported).rope_parameters == causal_lm_config(MISTRAL_SMALL_4).rope_parameters


@pytest.mark.parametrize(
    "layers",
    [
        {"hybrid_override_pattern": "ME*E", "num_hidden_layers": 4},
        {"layers_block_type": ["mamba", "moe", "attention", "moe"]},
    ],
)
def test_nemotron_keeps_its_first_layers(layers: dict[str, Any]) -> None:
    content = apply_overrides({"model_type": "nemotron_h", **layers}, {"num_hidden_layers": 2})
    assert causal_lm_config(content).hybrid_override_pattern == "ME"


def test_a_time_step_limit_beyond_fp32_means_no_limit() -> None:
    content = SIZES | {
        "model_type": "nemotron_h",
        "layers_block_type": ["mamba"],
        "time_step_limit": [0.0, 1e308],
    }
    content |= {"mamba_num_heads": 2, "n_groups": 1, "ssm_state_size": 4}
    model = AutoModelForCausalLM.from_config(causal_lm_config(content))
    assert compute_logits(model).isfinite().all()


def test_init_names_the_experts_that_cannot_be_dispatched(tmp_path: Path) -> None:
    content = {"model_type": "llama4", "text_config": {"num_hidden_layers": 1, "num_local_experts": 16}}
    assert "Llama4TextExperts does not use the experts interface" in refusal("lab/model", content, tmp_path)


def test_init_refuses_a_model_that_only_its_own_code_implements(tmp_path: Path) -> None:
    """The text model has a known type, but the unknown wrapper changes what it computes."""
    text = KIMI_K2 | {"model_type": "deepseek_v3"}
    content = {
        "model_type": "kimi_k9",
        "architectures": ["KimiK9ForConditionalGeneration"],
        "text_config": text,
    }
    assert "has no class for the model type 'kimi_k9'" in refusal("lab/model", content, tmp_path)
