"""A family of FragmentMoe models that trade token traffic for model quality.

Models of one width, depth and expansion have nearly the same number of total and of active parameters, whichever layers
hold their experts, and whatever their latent width. The proportions follow Qwen3-30B-A3B (arXiv:2505.09388), and the
router follows DeepSeek-V3 (arXiv:2412.19437).
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

from moe_fragment.planning.architecture import NATIVE_MODEL_TYPE
from moe_fragment.planning.cost_model.parameters import count
from moe_fragment.planning.shape import ModelShape, from_transformers
from moe_fragment.schema import ConfigError
from moe_fragment.units import format_count

MIN_PARAMETERS = 2e6
MAX_PARAMETERS = 2e12
MIN_EXPANSION = 1.5
_EXPANSION = 16.0
_MLP_WIDTH = 3
"""The inner width of the MLP in a dense model with as many active parameters, in units of the hidden size."""
_HIDDEN_SIZES = (64, 96, 128, 192, 256, 384, 512, 768, 1024, 1536, 2048, 3072, 4096, 6144, 8192)
_WIDTH_PER_LAYER = 64
_LAYER_MULTIPLE = 6
_TOKENS_PER_WIDTH = 16
"""Vocabulary per unit of hidden size: 32,768 at 3B active parameters, for which arXiv:2407.13623 advises 43,000."""
_LARGE_WIDTH = 1024
"""From this hidden size on, heads are wider and tokens choose twice as many experts."""
_MIN_CONTEXT = 128
_MAX_CONTEXT = 2048
_BALANCE_LOSS = 1e-4


@dataclass(frozen=True, kw_only=True)
class Design:
    """One model of the family."""

    hidden_size: int
    num_layers: int
    vocab_size: int
    expansion: float = _EXPANSION
    """The parameters of all routed experts, divided by the feed-forward parameters that one token uses."""
    sparse_step: int = 1
    """Every n-th layer has routed experts."""
    latent_size: int | None = None
    shortcut: int = 0
    """The number of layers that the routed experts bypass."""

    @staticmethod
    def of_size(
        parameters: float,
        *,
        vocab_size: int | None = None,
        hidden_size: int | None = None,
        num_layers: int | None = None,
    ) -> Design:
        """Return the design with this many parameters, and with full-width experts in every layer.

        Raises:
            ConfigError: the given dimensions leave too few parameters for experts.
        """

        def with_width(width: int) -> Design:
            layer = Design(
                hidden_size=width, num_layers=1, vocab_size=vocab_size or Design.vocabulary_for(width)
            )
            counts = count(layer.shape)
            in_layers = parameters - counts.embedding - counts.head
            depth = num_layers or _multiple(
                in_layers / (counts.one_sparse_layer + counts.experts), _LAYER_MULTIPLE
            )
            expansion = (in_layers / depth - counts.one_sparse_layer) / layer._mlp_parameters
            return replace(layer, num_layers=depth, expansion=expansion)

        def distance(design: Design) -> float:
            aspect = design.hidden_size / design.num_layers / _WIDTH_PER_LAYER
            return abs(math.log(aspect)) + 3 * abs(math.log(design.expansion / _EXPANSION))

        designs = [with_width(width) for width in ((hidden_size,) if hidden_size else _HIDDEN_SIZES)]
        if not (possible := [design for design in designs if design.expansion >= MIN_EXPANSION]):
            least = replace(designs[0], expansion=MIN_EXPANSION)
            raise ConfigError(
                f"--size: with {least.vocab_size:,} tokens and {least.num_layers} layers of width {least.hidden_size}, "
                f"a model needs about {format_count(1.1 * count(least.shape).total)} parameters or more, got "
                f"{format_count(parameters)}"
            )
        return min(possible, key=distance)

    @staticmethod
    def vocabulary_for(hidden_size: int) -> int:
        """Return the size of the vocabulary that suits a model of this width."""
        return int(2 ** round(math.log2(_TOKENS_PER_WIDTH * hidden_size)))

    @property
    def moe_layers(self) -> int:
        """The number of layers with routed experts."""
        return max(1, self.num_layers // self.sparse_step)

    @property
    def narrowing(self) -> float:
        """The hidden size divided by the width at which tokens are dispatched."""
        return self.hidden_size / (self.latent_size or self.hidden_size)

    @property
    def plain(self) -> Design:
        """The design of the same size with full-width experts in every layer."""
        return replace(self, sparse_step=1, latent_size=None, shortcut=0)

    @property
    def context(self) -> int:
        """The default sequence length. At twice the hidden size, attention is a small part of the computation."""
        return int(min(_MAX_CONTEXT, max(_MIN_CONTEXT, 2 ** int(math.log2(2 * self.hidden_size)))))

    @cached_property
    def config(self) -> dict[str, Any]:
        """The fields of `model.config`."""
        width = self.hidden_size
        latent = self.latent_size or width
        granule = 64 if width >= _LARGE_WIDTH else 8  # Grouped matmuls need rows of a multiple of 16 bytes.
        # Narrower experts need more of them per token (LatentMoE, arXiv:2601.18089).
        top_k = _multiple((8 if width >= _LARGE_WIDTH else 4) * math.sqrt(self.narrowing), 2)
        # Few MoE layers get more than their share of the computation: 41 % if they are a sixth of the layers.
        per_layer = self._mlp_parameters / math.sqrt(self.moe_layers * self.num_layers)
        projections = 0 if self.latent_size is None else 2 * width * latent
        inner = _multiple((per_layer - projections) / (3 * (top_k * latent + width)), granule)
        experts = self.expansion * self._mlp_parameters / (self.moe_layers * 3 * latent * inner)
        head_dim = min(width, 128 if width >= _LARGE_WIDTH else 64 if width >= 256 else 32)
        heads = width // head_dim
        fields: dict[str, Any] = {
            "hidden_size": width,
            "num_hidden_layers": self.num_layers,
            "num_attention_heads": heads,
            "num_key_value_heads": heads // 4 if heads >= 8 and heads % 4 == 0 else heads,
            "head_dim": head_dim,
            "max_position_embeddings": self.context,
            "initializer_range": float(f"{math.sqrt(2 / (5 * width)):.2g}"),  # arXiv:1910.05895
        }
        if dense_layers := self.num_layers - self.moe_layers:
            in_moe_layers = self.moe_layers * (3 * inner * (top_k * latent + width) + projections)
            dense_width = (self._mlp_parameters - in_moe_layers) / (dense_layers * 3 * width)
            fields["decoder_sparse_step"] = self.sparse_step
            fields["intermediate_size"] = _multiple(dense_width, granule)
        if self.latent_size is not None:
            fields["moe_latent_size"] = self.latent_size
        if self.shortcut:
            fields["moe_shortcut"] = self.shortcut
        return fields | {
            "num_experts": max(top_k, _multiple(experts, 8 if experts >= 128 else 2)),
            "num_experts_per_tok": top_k,
            "moe_intermediate_size": inner,
            "num_shared_experts": 1,
            "scoring": "sigmoid",
            "routed_scaling_factor": round(math.sqrt(top_k), 1),
            "router_bias": True,
            "router_aux_loss_coef": _BALANCE_LOSS,
        }

    @cached_property
    def shape(self) -> ModelShape:
        """The model as the planner describes it."""
        implied = {"model_type": NATIVE_MODEL_TYPE, "vocab_size": self.vocab_size, "qk_norm": True}
        return from_transformers(self.config | implied)

    def with_experts(self, num_experts: int) -> Design:
        """Return the design that differs only in its number of routed experts per layer."""
        in_experts = self.moe_layers * num_experts * self.shape.expert_matrices
        return replace(self, expansion=in_experts / self._mlp_parameters)

    def describe(self) -> str:
        """Say where the experts are, as in `experts in 8 of 48 layers, at width 512 of 2,048`."""
        layers = "every layer" if self.sparse_step == 1 else f"{self.moe_layers} of {self.num_layers} layers"
        width = f", at width {self.latent_size:,} of {self.hidden_size:,}" if self.latent_size else ""
        shortcut = f", with a {self.shortcut}-layer shortcut" if self.shortcut else ""
        return f"experts in {layers}{width}{shortcut}"

    @property
    def _mlp_parameters(self) -> int:
        """The feed-forward parameters that one token uses, in all layers."""
        return self.num_layers * 3 * _MLP_WIDTH * self.hidden_size**2


def _multiple(value: float, unit: int) -> int:
    """Round to the nearest positive multiple of `unit`."""
    return unit * max(1, round(value / unit))
