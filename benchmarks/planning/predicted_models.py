"""Defines the models of `benchmarks.planning.predicted`."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from transformers import AutoConfig

from moe_fragment.models.shape import shape_of

VOCABULARY = 2048
EXPERTS = 8
TOP_K = 2
FAMILIES = ("moe_fragment", "nemotron_h", "qwen3_moe")


@dataclass(frozen=True, kw_only=True)
class Model:
    """A FragmentMoe model; an expert is as wide as the residual stream."""

    hidden: int
    layers: int
    sequence: int

    def configuration(self) -> Any:
        """Return the transformers configuration."""
        renamed = {
            "num_layers": "num_hidden_layers",
            "num_heads": "num_attention_heads",
            "num_kv_heads": "num_key_value_heads",
            "top_k": "num_experts_per_tok",
        }
        fields = {renamed.get(key, key): value for key, value in self.shape().items() if key != "qk_norm"}
        return AutoConfig.for_model("moe_fragment", **fields)

    def shape(self) -> Any:
        """Return the fields of the planner's `ModelShape`."""
        return {
            "hidden_size": self.hidden,
            "num_layers": self.layers,
            "num_heads": self.hidden // 32,
            "num_kv_heads": self.hidden // 32,
            "head_dim": 32,
            "vocab_size": VOCABULARY,
            "num_experts": EXPERTS,
            "top_k": TOP_K,
            "moe_intermediate_size": self.hidden,
            "qk_norm": "per_head",
        }


@dataclass(frozen=True, kw_only=True)
class SparseModel(Model):
    """A model with experts in every second layer."""

    family: str
    """`moe_fragment` and `nemotron_h` dispatch at a quarter of the width, and `qwen3_moe` at the full width."""

    def configuration(self) -> Any:
        """Return the transformers configuration."""
        fields = {
            "hidden_size": self.hidden,
            "num_attention_heads": self.hidden // 32,
            "num_key_value_heads": self.hidden // 32,
            "head_dim": 32,
            "vocab_size": VOCABULARY,
            "num_experts_per_tok": TOP_K,
            "moe_intermediate_size": 2 * self.hidden,
            "intermediate_size": 2 * self.hidden,
        }
        pattern = {"num_hidden_layers": self.layers, "decoder_sparse_step": 2, "num_experts": EXPERTS}
        latent = {"moe_latent_size": self.hidden // 4}
        blocks = {
            "layers_block_type": ["full_attention", "mlp", "full_attention", "moe"] * (self.layers // 2),
            "n_routed_experts": EXPERTS,
            "moe_shared_expert_intermediate_size": 2 * self.hidden,
        }
        own = {
            "moe_fragment": pattern | latent | {"num_shared_experts": 1},
            "nemotron_h": blocks | latent,
            "qwen3_moe": pattern,
        }
        return AutoConfig.for_model(self.family, **fields, **own[self.family])

    def shape(self) -> Any:
        """Return the shape that `plan` derives from the configuration."""
        return shape_of(self.configuration(), dtype="fp32")


MODELS = {
    **{family: SparseModel(hidden=128, layers=4, sequence=128, family=family) for family in FAMILIES},
    "small": Model(hidden=96, layers=2, sequence=128),
    "short": Model(hidden=96, layers=2, sequence=8),
    "wide": Model(hidden=256, layers=4, sequence=256),
}
