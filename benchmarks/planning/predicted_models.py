"""Defines the models of `benchmarks.planning.predicted`."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

from transformers import AutoConfig

from moe_fragment.models.shape import shape_of
from moe_fragment.planning.design.architecture import Design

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
    experts: int = EXPERTS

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
            "num_experts": self.experts,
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
        pattern = {"num_hidden_layers": self.layers, "decoder_sparse_step": 2, "num_experts": self.experts}
        latent = {"moe_latent_size": self.hidden // 4}
        blocks = {
            "layers_block_type": ["full_attention", "mlp", "full_attention", "moe"] * (self.layers // 2),
            "n_routed_experts": self.experts,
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


@dataclass(frozen=True, kw_only=True)
class DesignedModel(Model):
    """A model of the family that `init` designs."""

    sparse_step: int = 1
    latent_size: int | None = None
    shortcut: int = 0

    def configuration(self) -> Any:
        """Return the transformers configuration."""
        design = Design(
            hidden_size=self.hidden,
            num_layers=self.layers,
            vocab_size=VOCABULARY,
            sparse_step=self.sparse_step,
            latent_size=self.latent_size,
            shortcut=self.shortcut,
        )
        fields = design.config | {"vocab_size": VOCABULARY, "num_experts": self.experts}
        return AutoConfig.for_model("moe_fragment", **fields)

    def shape(self) -> Any:
        """Return the shape that `plan` derives from the configuration."""
        return shape_of(self.configuration(), dtype="fp32")


_LATENT = DesignedModel(hidden=64, layers=6, sequence=128, experts=64, sparse_step=6, latent_size=16)
MODELS = {
    "plain": DesignedModel(hidden=64, layers=6, sequence=128, experts=12),
    "latent": _LATENT,
    "shortcut": replace(_LATENT, shortcut=4),
    **{family: SparseModel(hidden=128, layers=4, sequence=128, family=family) for family in FAMILIES},
    "small": Model(hidden=96, layers=2, sequence=128),
    "short": Model(hidden=96, layers=2, sequence=8),
    "wide": Model(hidden=256, layers=4, sequence=256),
}
