"""The dimensions of an MoE transformer, from which parameter counts and FLOPs are computed.

A shape is either derived from a few dimensions by formulas, or read from a model's modules by
`moe_fragment.models.shape`. A *dense* layer is any decoder layer without routed experts, such as a Mamba block.
Encoders, vision towers and multi-token-prediction heads are not modelled.
"""

from __future__ import annotations

import math
import re
from bisect import bisect_left
from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import Any, Literal

from pydantic import ValidationError, model_validator

from moe_fragment.planning.traces import ModelTrace
from moe_fragment.schema import ConfigError, Count, FieldError, Section, Whole, explain
from moe_fragment.settings.activation_checkpointing import Level, count_recomputed


class ParameterCounts(Section):
    """Parameter counts taken from an instantiated model.

    Layer sizes are averaged, separately for dense layers and for MoE layers.
    """

    dense_layer: Whole
    """Parameters per dense layer; 0 if there is none."""
    sparse_layer: Whole
    """Parameters per MoE layer, excluding routed experts; 0 if there is none."""
    expert: Whole
    """Parameters per routed expert; 0 if there is none."""
    ends: Whole
    """Parameters outside the decoder layers, embedding and head, such as the final norm."""
    outsized_weight: Whole = 0
    """Parameters of the trunk's largest tensor other than the embedding and the head, if it exceeds an average layer;
    otherwise 0. The other counts include it. An example is the n-gram table in one layer of Qwen3.8."""


class Trainable(Section):
    """The number of trainable parameters in each component of a partly frozen model.

    The counts include LoRA adapters.
    """

    layers: tuple[Whole, ...]
    """Trainable parameters of each decoder layer, without routed experts. Dense layers come first."""
    expert: tuple[Whole, ...]
    """Trainable parameters of one routed expert in each decoder layer; 0 for a dense layer."""
    embedding: Whole = 0
    head: Whole = 0
    """Trainable parameters of the output head, excluding a weight that is tied to the embedding."""
    ends: Whole = 0
    """All other trainable parameters, such as the final norm."""
    bf16_checkpoint: bool = False
    """Whether the frozen weights come from a bf16 checkpoint."""
    frozen_expert_weights: Whole = 0
    """Parameters in the weight matrices of one routed expert, if those of all experts are frozen; otherwise 0."""


class ModelShape(Section):
    """The dimensions of a decoder-only transformer. The formulas assume gated (three-matrix) feed-forward blocks."""

    hidden_size: Count
    num_layers: Count
    num_heads: Count
    num_kv_heads: Count
    """Key and value heads; not used by latent attention."""
    head_dim: Count | None = None
    """Width of a head; default ``hidden_size / num_heads``."""
    vocab_size: Count
    num_experts: Whole = 0
    """Routed experts per layer; 0 for a dense model."""
    top_k: Whole = 0
    moe_intermediate_size: Count | None = None
    moe_latent_size: Count | None = None
    """Width of the vectors that routed experts receive and return; default ``hidden_size``."""
    moe_shortcut: Whole = 0
    """Number of layers that the routed experts bypass, including their own. These compute while tokens are sent."""
    gated_experts: bool = True
    """Whether a routed expert has a gate projection besides its up and down projections."""
    shared_intermediate_size: Whole = 0
    """Inner width of all shared experts together; 0: none."""
    shared_gate: bool = False
    """The shared expert is scaled by a learned gate (Qwen2-MoE)."""
    intermediate_size: Count | None = None
    """Inner width of the feed-forward block of dense layers."""
    first_k_dense: Whole = 0
    """Number of dense layers in an MoE model. They come first, unless `moe_layer_indices` is set."""
    moe_layer_indices: tuple[Whole, ...] | None = None
    """The layers with routed experts in ascending order, if dense layers lie between or after them."""
    tie_word_embeddings: bool = False
    attention: Literal["gqa", "mla"] = "gqa"
    """Grouped-query attention, or DeepSeek's multi-head latent attention (arXiv:2405.04434, section 2.1)."""
    q_lora_rank: Whole = 0
    """Rank of latent queries; 0: queries are not compressed."""
    kv_lora_rank: Whole = 0
    """Rank of latent keys and values."""
    qk_nope: Whole = 0
    """Width per head of the part of queries and keys without rotary embedding (latent attention)."""
    qk_rope: Whole = 0
    """Width per head of the rotary part of queries and keys (latent attention). Heads share the rotary key."""
    v_head_dim: Whole = 0
    """Width per head of values (latent attention)."""
    qk_norm: Literal["none", "per_head", "full"] = "none"
    """Whether queries and keys are normalized, per head or across all heads."""
    attn_bias: Literal["none", "qkv", "qkvo"] = "none"
    sinks: bool = False
    """A learned attention sink per head (gpt-oss)."""
    expert_bias: bool = False
    router_bias: bool = False
    norms_per_layer: Count = 2
    """Norms over the residual stream per layer."""
    ln_bias: bool = False
    """Norms have a bias as well as a weight."""
    lm_head_bias: bool = False
    context_layers: Whole | None = None
    """Number of layers with full (not windowed) attention; None: all."""
    counted: ParameterCounts | None = None
    """Parameter counts that override those derived from the dimensions, for example for state-space layers."""
    trainable: Trainable | None = None
    """The parameters that are trained with LoRA or freezing; None: all of them."""
    traced: ModelTrace | None = None
    """Activation memory and FLOPs of each type of layer. They override the formulas."""

    @model_validator(mode="after")
    def _check(self) -> ModelShape:
        if self.context_layers is not None and self.context_layers > self.num_layers:
            raise FieldError(
                "context_layers",
                f"expected at most num_layers ({self.num_layers}), got {self.context_layers}",
            )
        if self.trainable and not len(self.trainable.layers) == len(self.trainable.expert) == self.num_layers:
            raise FieldError(
                "trainable",
                f"expected trainable parameter counts for each of the {self.num_layers} layers, got "
                f"{len(self.trainable.layers)} counts in `layers` and {len(self.trainable.expert)} in `expert`",
            )
        if self.first_k_dense > self.num_layers:
            raise FieldError(
                "first_k_dense", f"expected at most num_layers ({self.num_layers}), got {self.first_k_dense}"
            )
        if (indices := self.moe_layer_indices) is not None:
            ordered = tuple(index for index in range(self.num_layers) if index in indices)
            if indices != ordered or len(indices) != self.num_layers - self.dense_layers:
                raise FieldError(
                    "moe_layer_indices",
                    f"expected {self.num_layers - self.dense_layers} ascending indices below num_layers "
                    f"({self.num_layers}), one for each layer that is not dense, got {list(indices)}",
                )
        longest = min((later - earlier for earlier, later in pairwise([-1, *self.moe_layers])), default=0)
        if self.moe_shortcut > longest:
            raise FieldError(
                "moe_shortcut",
                f"expected at most the distance between MoE layers ({longest}), got {self.moe_shortcut}",
            )
        if self.num_experts and not 1 <= self.top_k <= self.num_experts:
            raise FieldError("top_k", f"expected 1 to num_experts ({self.num_experts}), got {self.top_k}")
        if self.top_k and not self.num_experts:
            raise FieldError("top_k", "has no effect without num_experts; remove it or set num_experts")
        if self.num_experts and self.moe_intermediate_size is None:
            raise FieldError("moe_intermediate_size", "required for a model with experts")
        if (self.first_k_dense or not self.num_experts) and self.intermediate_size is None:
            raise FieldError("intermediate_size", "required for a model with dense layers")
        if self.attention == "mla":
            for name in ("kv_lora_rank", "qk_nope", "qk_rope", "v_head_dim"):
                if not getattr(self, name):
                    raise FieldError(name, "required for latent attention (attention: mla)")
        else:
            if self.head_dim is None and self.hidden_size % self.num_heads:
                raise FieldError("head_dim", "required when num_heads does not divide hidden_size")
            if self.num_heads % self.num_kv_heads:
                raise FieldError(
                    "num_kv_heads",
                    f"expected a divisor of num_heads ({self.num_heads}), got {self.num_kv_heads}",
                )
        return self

    @property
    def dense_layers(self) -> int:
        """The number of layers without experts."""
        return self.first_k_dense if self.num_experts else self.num_layers

    @property
    def moe_layers(self) -> Sequence[int]:
        """The indices of the layers with routed experts, in ascending order."""
        return self.moe_layer_indices or range(self.dense_layers, self.num_layers)

    def moe_layers_before(self, layer: int) -> int:
        """Count the MoE layers whose index is below `layer`."""
        return bisect_left(self.moe_layers, layer)

    def recomputed_share(self, level: Level, stages: int = 1) -> float:
        """Return the share of the layers that `level` recomputes whole, in the one of `stages` that has the most."""
        counts = [math.ceil(layers / stages) for layers in (self.dense_layers, len(self.moe_layers))]
        return sum(count_recomputed(level, layers) for layers in counts) / sum(counts)

    @property
    def most_stages(self) -> int:
        """The largest number of pipeline stages. The layers that a shortcut bypasses stay together."""
        return self.num_layers - len(self.moe_layers) * max(0, self.moe_shortcut - 1)

    @property
    def expert_width(self) -> int:
        """The number of values that are dispatched to an expert for one token, and that return from it."""
        return self.moe_latent_size or self.hidden_size

    @property
    def latent_parameters(self) -> int:
        """The parameters of an MoE layer's two latent projections and its latent norm."""
        return (2 * self.hidden_size + 1) * (self.moe_latent_size or 0)

    @property
    def expert_up_width(self) -> int:
        """The outputs of an expert's up projection, including the gate projection that is fused with it."""
        return (2 if self.gated_experts else 1) * (self.moe_intermediate_size or 0)

    @property
    def expert_matrices(self) -> int:
        """The parameters in the weight matrices of one routed expert."""
        return self.expert_width * (self.expert_up_width + (self.moe_intermediate_size or 0))

    @property
    def frozen_expert_weights(self) -> int:
        """The parameters of one routed expert that can be quantized; 0 if any expert's matrices are trained."""
        return self.trainable.frozen_expert_weights if self.trainable else 0

    @property
    def head_width(self) -> int:
        """Width of a query head under grouped-query attention."""
        return self.head_dim or self.hidden_size // self.num_heads


_CONFIG_FIELDS = {
    "hidden_size": ("hidden_size",),
    "num_layers": ("num_hidden_layers",),
    "num_heads": ("num_attention_heads",),
    "num_kv_heads": ("num_key_value_heads", "num_attention_heads"),
    "head_dim": ("head_dim",),
    "vocab_size": ("vocab_size",),
    "num_experts": ("n_routed_experts", "num_local_experts", "num_experts"),
    "top_k": ("num_experts_per_tok",),
    "moe_intermediate_size": ("moe_intermediate_size", "intermediate_size"),
    "moe_latent_size": ("moe_latent_size",),
    "moe_shortcut": ("moe_shortcut",),
    "shared_intermediate_size": ("shared_expert_intermediate_size", "moe_shared_expert_intermediate_size"),
    "intermediate_size": ("intermediate_size",),
    "first_k_dense": ("first_k_dense_replace", "first_k_dense"),
    "tie_word_embeddings": ("tie_word_embeddings",),
    "q_lora_rank": ("q_lora_rank",),
    "kv_lora_rank": ("kv_lora_rank",),
    "qk_nope": ("qk_nope_head_dim",),
    "qk_rope": ("qk_rope_head_dim",),
    "v_head_dim": ("v_head_dim",),
}
_FAMILIES: dict[str, dict[str, Any]] = {
    "qwen2_moe": {"attn_bias": "qkv", "shared_gate": True},
    "qwen3_moe": {"qk_norm": "per_head"},
    "olmoe": {"qk_norm": "full"},
    "gpt_oss": {"attn_bias": "qkvo", "sinks": True, "expert_bias": True, "router_bias": True},
    "phimoe": {"ln_bias": True},
    "deepseek_v3": {"router_bias": True},
    "kimi_k2": {"router_bias": True},
}
"""Features that a model family always has but does not list in its configuration."""
EXACT_FAMILIES = ("mixtral", "deepseek_v2", *_FAMILIES)
"""Families whose exact parameter count follows from the configuration. For others, the model must be built."""
_SHAPE_ADVICE = "Describe the model's dimensions in a YAML file and pass that file with --models"


def from_transformers(
    config: Mapping[str, Any], found_in_model: Mapping[str, Any] | None = None
) -> ModelShape:
    """Derive a model shape from a transformers configuration (the contents of `config.json`).

    Args:
        found_in_model: shape fields taken from the instantiated model. They override the configuration.

    Raises:
        ConfigError: a field is missing or invalid, or `ModelShape` cannot represent the layers.
    """
    shape: dict[str, Any] = dict(found_in_model or {})
    if not shape:
        _check_layout(config)
    for name, spellings in _CONFIG_FIELDS.items():
        if name in shape:
            continue
        value = next((config[key] for key in spellings if config.get(key) is not None), None)
        if value is not None:
            shape[name] = value
        elif ModelShape.model_fields[name].is_required():
            raise ConfigError(f"{spellings[0]}: required, but not given in the model's config.json")
    shape |= _FAMILIES.get(str(config.get("model_type")), {})
    if config.get("qk_norm") and "qk_norm" not in shape:
        shape["qk_norm"] = "per_head"
    if config.get("router_bias"):
        shape["router_bias"] = True
    shared = config.get("n_shared_experts") or config.get("num_shared_experts")
    if shared and "moe_shared_expert_intermediate_size" not in config:
        shape["shared_intermediate_size"] = _product(shared, shape.get("moe_intermediate_size"))
    if shape.get("kv_lora_rank"):
        shape["attention"] = "mla"
        shape.pop("head_dim", None)
    if config.get("attention_bias") and "attn_bias" not in shape:
        shape["attn_bias"] = "qkvo"
    if config.get("lm_head_bias"):
        shape["lm_head_bias"] = True
    if not found_in_model:
        shape |= _layer_pattern(config, shape)
    try:
        return ModelShape(**shape)
    except ValidationError as error:
        raise ConfigError(explain(error, "")) from None


def _layer_pattern(config: Mapping[str, Any], shape: Mapping[str, Any]) -> dict[str, Any]:
    """Return the shape fields for Qwen's `decoder_sparse_step` and `mlp_only_layers`."""
    step = config.get("decoder_sparse_step", 1)
    dense = config.get("mlp_only_layers") or []
    layers = shape["num_layers"]
    first = shape.get("first_k_dense", 0)
    if not isinstance(step, int) or step < 1:
        raise ConfigError(f"decoder_sparse_step: expected an integer of at least 1, got {step!r}")
    if not isinstance(dense, list):
        raise ConfigError(f"mlp_only_layers: expected a list of layer indices, got {dense!r}")
    if (step == 1 and not dense) or not isinstance(layers, int) or not isinstance(first, int):
        return {}
    indices = tuple(index for index in range(step - 1, layers, step) if index >= first and index not in dense)
    count = layers - len(indices)
    return {"first_k_dense": count, "moe_layer_indices": indices if indices and indices[0] < count else None}


def _check_layout(config: Mapping[str, Any]) -> None:
    """Raise `ConfigError` if the planner cannot count a model's parameters from its `config.json` alone.

    Examples are unknown layer patterns, layers without attention, and unrecognized expert-count fields.
    """
    if config.get("moe_layer_freq", 1) != 1:
        raise ConfigError(
            f"moe_layer_freq: expected 1 in config.json, got {config['moe_layer_freq']!r}. The planner cannot model "
            f"dense layers between MoE layers. {_SHAPE_ADVICE}"
        )
    for field in ("layer_types", "layers_block_type"):
        others = set(config.get(field) or ()) - {"full_attention", "sliding_attention", "chunked_attention"}
        if others:
            raise ConfigError(
                f"{field}: the planner can model only attention layers, but the model's config.json lists "
                f"{', '.join(sorted(map(str, others)))}"
            )
    known = {key for keys in _CONFIG_FIELDS.values() for key in keys} | {
        "n_shared_experts",
        "num_shared_experts",
    }
    for field, value in config.items():
        counts = re.fullmatch(r"(n|num|moe_num)_\w*experts|moe_(topk|k)|num_dense_\w+", field)
        if counts and field not in known and isinstance(value, int) and value > 0:
            raise ConfigError(
                f"{field}: the planner does not recognize this field in the config.json of "
                f"{config.get('model_type', 'this model')}. {_SHAPE_ADVICE}"
            )


def _product(experts: object, width: object) -> int:
    if isinstance(experts, int) and isinstance(width, int):
        return experts * width
    raise ConfigError(
        f"n_shared_experts: expected an integer for both this field and moe_intermediate_size in config.json, "
        f"got n_shared_experts={experts!r} and moe_intermediate_size={width!r}"
    )
