"""Tiny deterministic models for parity tests."""

from __future__ import annotations

from typing import Any

import torch

VOCABULARY = 64
HIDDEN = 32
LATENT = 8
LAYERS = 2
EXPERTS = 8
EMBEDDING_SCALE, QUERY_KEY_SCALE, TIED_SCALE = 10.0, 0.3, 0.2
"""Scales that give unit-size embeddings and soft attention. Without them, cancellation in the gradients of
the query and key norms causes an fp32 error of 1e-6 even in one process. A tied head gets smaller inputs to
keep the loss in its usual range.
"""
MARKED_TOKENS = 8
"""`steer` marks the token IDs below this value."""


def build(kind: str, *, dtype: torch.dtype = torch.float32, **options: Any) -> Any:
    """Build a model in training mode, with enough weight variance to make routing far from uniform.

    Args:
        kind: `qwen3`, `mixtral`, `phimoe`, `granite`, `glm4` (stock, balanced by selection biases), `nemotron`
            (latent experts between other blocks), `fragment` (shared expert, sigmoid scores, router bias, z-loss),
            `latent` (`fragment` with latent experts in two of four layers) or `shortcut` (`latent` whose experts
            bypass two layers).
        dtype: the dtype of all parameters.
        options: configuration fields to change.
    """
    torch.manual_seed(0)
    model = _CLASSES[kind](options).to(dtype).train()
    generator = torch.Generator().manual_seed(1)
    with torch.no_grad():
        for name, parameter in sorted(model.named_parameters()):
            noise = torch.randn(parameter.shape, generator=generator, dtype=torch.float64) * 0.1
            parameter.add_(noise.to(dtype))
            if name.endswith(("embed_tokens.weight", "embeddings.weight")):
                parameter.mul_(EMBEDDING_SCALE)
            elif name == "model.norm.weight" and model.config.tie_word_embeddings:
                parameter.mul_(TIED_SCALE)
            elif name.endswith(("q_norm.weight", "k_norm.weight")):
                parameter.mul_(QUERY_KEY_SCALE)
    return model


def _common(options: dict[str, Any]) -> dict[str, Any]:
    return {
        "vocab_size": VOCABULARY,
        "hidden_size": HIDDEN,
        "num_hidden_layers": LAYERS,
        "num_attention_heads": 4,
        "num_key_value_heads": 2,
        "head_dim": 8,
        "num_experts_per_tok": 2,
        "router_aux_loss_coef": 0.01,
        **options,
    }


def _qwen3(options: dict[str, Any]) -> Any:
    from transformers import Qwen3MoeConfig, Qwen3MoeForCausalLM

    sizes = {"num_experts": EXPERTS, "moe_intermediate_size": 24, "intermediate_size": 40}
    config = Qwen3MoeConfig(**_common({**sizes, "norm_topk_prob": True, **options}))
    return Qwen3MoeForCausalLM(config)


def _mixtral(options: dict[str, Any]) -> Any:
    from transformers import MixtralConfig, MixtralForCausalLM

    config = MixtralConfig(**_common({"num_local_experts": EXPERTS, "intermediate_size": 24, **options}))
    return MixtralForCausalLM(config)


def _phimoe(options: dict[str, Any]) -> Any:
    from transformers import PhimoeConfig, PhimoeForCausalLM

    config = PhimoeConfig(**_common({"num_local_experts": EXPERTS, "intermediate_size": 24, **options}))
    return PhimoeForCausalLM(config)


def _granite(options: dict[str, Any]) -> Any:
    from transformers import GraniteMoeConfig, GraniteMoeForCausalLM

    sizes = {"num_local_experts": EXPERTS, "intermediate_size": 24}
    scales = {"attention_multiplier": 0.125, "residual_multiplier": 0.5, "logits_scaling": 2.0}
    return GraniteMoeForCausalLM(GraniteMoeConfig(**_common({**sizes, **scales, **options})))


def _glm4(options: dict[str, Any]) -> Any:
    from transformers import Glm4MoeConfig, Glm4MoeForCausalLM

    sizes = {"n_routed_experts": EXPERTS, "moe_intermediate_size": 24, "intermediate_size": 40}
    config = _common({**sizes, "first_k_dense_replace": 0, "use_qk_norm": True, **options})
    del config["router_aux_loss_coef"]
    return Glm4MoeForCausalLM(Glm4MoeConfig(**config))


def _fragment(options: dict[str, Any]) -> Any:
    import moe_fragment.models.register  # noqa: F401
    from moe_fragment.models.configuration import FragmentMoeConfig
    from moe_fragment.models.modeling import FragmentMoeForCausalLM

    extras = {
        "num_experts": EXPERTS,
        "moe_intermediate_size": 24,
        "intermediate_size": 40,
        "num_shared_experts": 1,
        "scoring": "sigmoid",
        "routed_scaling_factor": 1.5,
        "router_bias": True,
        "router_bias_update_rate": 0.01,
        "router_z_loss_coef": 0.001,
    }
    return FragmentMoeForCausalLM(FragmentMoeConfig(**_common({**extras, **options})))


def _latent(options: dict[str, Any]) -> Any:
    return _fragment({"num_hidden_layers": 4, "decoder_sparse_step": 2, "moe_latent_size": LATENT, **options})


def _shortcut(options: dict[str, Any]) -> Any:
    return _latent({"moe_shortcut": 2, **options})


def _nemotron(options: dict[str, Any]) -> Any:
    from transformers import NemotronHConfig, NemotronHForCausalLM

    sizes = {
        "layers_block_type": ["linear_attention", "moe", "full_attention", "mlp", "moe"],
        "n_routed_experts": EXPERTS,
        "moe_latent_size": LATENT,
        "moe_intermediate_size": 24,
        "moe_shared_expert_intermediate_size": 24,
        "intermediate_size": 40,
        "mamba_num_heads": 4,
        "mamba_head_dim": 8,
        "n_groups": 1,
        "ssm_state_size": 8,
        "chunk_size": 8,
    }
    config = _common({**sizes, **options})
    del config["router_aux_loss_coef"], config["num_hidden_layers"]
    return NemotronHForCausalLM(NemotronHConfig(**config))


_CLASSES = {
    "qwen3": _qwen3,
    "mixtral": _mixtral,
    "phimoe": _phimoe,
    "granite": _granite,
    "glm4": _glm4,
    "fragment": _fragment,
    "latent": _latent,
    "shortcut": _shortcut,
    "nemotron": _nemotron,
}


@torch.no_grad()
def steer(model: Any, *, away_from: tuple[int, ...] = (), marked_to: int | None = None) -> None:
    """Force a transformers model's routing through two channels that the embedding makes nearly constant.

    Args:
        model: an unfragmented model from `build`.
        away_from: experts that no token chooses.
        marked_to: expert that every token below `MARKED_TOKENS` prefers to all others.
    """
    embedding = model.get_input_embeddings().weight
    embedding[:, :2] = 0.0
    # Three times the other channels is enough to control routing and keeps attention well conditioned.
    embedding[:, 0] = embedding[:MARKED_TOKENS, 1] = 0.3 * EMBEDDING_SCALE
    for name, parameter in model.named_parameters():
        if name.endswith("post_attention_layernorm.weight"):
            parameter[:2] = 1.0
        elif name.endswith(("mlp.gate.weight", "mlp.router.weight")):
            parameter[:, :2] = 0.0
            parameter[list(away_from), 0] = -8.0
            if marked_to is not None:
                parameter[marked_to, 1] = 8.0
        elif name.endswith(("o_proj.weight", "down_proj", "down_proj.weight")):
            parameter[..., :2, :] = 0.0  # nothing but the embedding writes to the two channels


def whole_state(pieces: dict[str, torch.Tensor], model: Any) -> dict[str, torch.Tensor]:
    """Assemble a full model's parameters from canonical tensors (`name` or `name#expert`)."""
    return {name: join(name, pieces) for name, _ in model.named_parameters()}


def join(name: str, pieces: dict[str, torch.Tensor]) -> torch.Tensor:
    """Assemble one parameter from canonical tensors, stacking experts by global ID."""
    if name in pieces:
        return pieces[name]
    prefix = f"{name}#"
    experts = {int(key[len(prefix) :]): piece for key, piece in pieces.items() if key.startswith(prefix)}
    return torch.stack([experts[expert] for expert in range(len(experts))])
