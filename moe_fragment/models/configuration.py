"""Configuration of FragmentMoe, the package's own mixture-of-experts transformer.

It is a Qwen3-MoE style decoder with configurable routing: softmax or sigmoid scores, shared experts, a per-layer
load-balancing loss, z-loss and an auxiliary-loss-free bias. To reduce token traffic, its routed experts can be limited
to some layers and to a latent width. To hide that traffic, they can read the residual stream early.

Exports include a copy of this file, so it must not import moe_fragment.
"""

from __future__ import annotations

from itertools import pairwise
from typing import Any, ClassVar

from huggingface_hub.dataclasses import strict
from transformers import PreTrainedConfig
from transformers.activations import ACT2FN
from transformers.modeling_rope_utils import RopeParameters

SCORINGS = ("softmax", "sigmoid")

_SIZES = (
    "vocab_size",
    "hidden_size",
    "num_hidden_layers",
    "intermediate_size",
    "moe_intermediate_size",
    "max_position_embeddings",
    "num_attention_heads",
    "num_key_value_heads",
    "head_dim",
    "num_experts",
    "num_experts_per_tok",
    "n_group",
    "topk_group",
    "moe_latent_size",
    "decoder_sparse_step",
)
_OPTIONAL_SIZES = ("head_dim", "moe_latent_size")
_RATES = (
    "attention_dropout",
    "routed_scaling_factor",
    "router_aux_loss_coef",
    "router_z_loss_coef",
    "router_bias_update_rate",
)
_FLAGS = ("qk_norm", "attention_bias", "norm_topk_prob", "router_bias", "tie_word_embeddings")


@strict
class FragmentMoeConfig(PreTrainedConfig):
    """Configuration of a FragmentMoe model. An invalid setting raises a `ValueError` that names the field.

    Size:
        vocab_size: number of tokens.
        hidden_size: width of the residual stream.
        num_hidden_layers: decoder layers.
        intermediate_size: width of the MLP in the layers without routed experts.
        moe_intermediate_size: width of one routed (or shared) expert.
        max_position_embeddings: maximum sequence length in tokens.

    Attention:
        num_attention_heads, num_key_value_heads: query heads, and key/value heads that share them (grouped
            queries).
        head_dim: width of a head; None means `hidden_size // num_attention_heads`.
        qk_norm: RMS-normalise each query and key head, as Qwen3 does.
        attention_bias: biases on all four projections.
        attention_dropout: probability, in training only.
        rope_parameters: as everywhere in transformers; None means the default rotation with theta 10,000.

    Experts:
        num_experts: routed experts in each MoE layer (`num_local_experts` reads the same field).
        num_experts_per_tok: experts that a token goes to.
        num_shared_experts: experts that every token goes to, fused into one proportionally wider MLP; 0 for none.
        moe_latent_size: width of the vectors that routed experts receive and return (LatentMoE, arXiv 2601.18089).
            A token is projected to this width and RMS-normalised before dispatch, and projected back afterwards.
            The router and the shared experts see the full width. None means `hidden_size`, without projections.
        moe_shortcut: number of layers that the routed experts bypass (ScMoE, arXiv 2404.05019). With n > 0, the
            router and the routed experts of layer i read the RMS-normalised input of layer i - n + 1, and their
            output is added after layer i. Those n layers compute while tokens are in transit. The shared experts
            stay in layer i. Shortcuts cannot overlap, so n is at most the distance between MoE layers.

    Layers with routed experts (a layer must meet all three conditions; the others have a dense MLP):
        first_k_dense: the layer is not among this many leading layers.
        decoder_sparse_step: its number, counted from 1, is a multiple of this, as in Qwen3-MoE.
        mlp_only_layers: its index, counted from 0, is not in this list, as in Qwen3-MoE.

    Router:
        scoring: "softmax" over the experts (Mixtral, Qwen) or "sigmoid" of each (DeepSeek-V3).
        norm_topk_prob: divide the chosen scores by their sum.
        routed_scaling_factor: multiplies the routing weights afterwards.
        router_aux_loss_coef: weight of the balance loss, which is computed per layer and summed over layers;
            under uniform routing, a layer's unweighted loss is exactly `num_experts_per_tok` (Switch scaling).
        router_z_loss_coef: weight of the mean squared log-partition of the router, per layer (ST-MoE, eq. 5).
        router_bias: keep a bias per expert that steers selection only (arXiv 2408.15664). It is updated by
            `update_router_bias`, not by a gradient.
        router_bias_update_rate: change of that bias per optimizer step.
        n_group: number of equal-sized groups of consecutive experts (DeepSeek-V3, arXiv 2412.19437, section 2.1.2).
        topk_group: how many groups a token's experts may come from: those whose two best scores have the largest sum.
        output_router_logits: return the raw router logits of each MoE layer. Losses do not depend on it.
    """

    model_type = "moe_fragment"
    attribute_map: ClassVar[dict[str, str]] = {"num_local_experts": "num_experts"}
    keys_to_ignore_at_inference: ClassVar[list[str]] = ["cache"]

    vocab_size: int = 32000
    hidden_size: int = 512
    num_hidden_layers: int = 8
    intermediate_size: int = 1536
    moe_intermediate_size: int = 512
    max_position_embeddings: int = 4096
    num_attention_heads: int = 8
    num_key_value_heads: int = 4
    head_dim: int | None = None
    qk_norm: bool = True
    attention_bias: bool = False
    attention_dropout: float | int = 0.0
    rope_parameters: RopeParameters | dict | None = None
    num_experts: int = 16
    num_experts_per_tok: int = 2
    num_shared_experts: int = 0
    moe_latent_size: int | None = None
    moe_shortcut: int = 0
    first_k_dense: int = 0
    decoder_sparse_step: int = 1
    mlp_only_layers: list[int] | None = None
    scoring: str = "softmax"
    norm_topk_prob: bool = True
    routed_scaling_factor: float | int = 1.0
    router_aux_loss_coef: float | int = 0.001
    router_z_loss_coef: float | int = 0.0
    router_bias: bool = False
    router_bias_update_rate: float | int = 0.001
    n_group: int = 1
    topk_group: int = 1
    output_router_logits: bool = False
    hidden_act: str = "silu"
    initializer_range: float = 0.02
    rms_norm_eps: float = 1e-6
    tie_word_embeddings: bool = False
    use_cache: bool = True
    pad_token_id: int | None = None
    bos_token_id: int | None = None
    eos_token_id: int | list[int] | None = None

    def __post_init__(self, **kwargs: Any) -> None:
        self._check_types()
        if self.head_dim is None:
            _require(
                self.hidden_size % self.num_attention_heads == 0,
                "hidden_size",
                f"{self.hidden_size} is not a multiple of num_attention_heads; set head_dim",
            )
            self.head_dim = self.hidden_size // self.num_attention_heads
        super().__post_init__(**kwargs)
        self._check_values(self.head_dim)

    @property
    def moe_layers(self) -> list[int]:
        """The indices of the layers with routed experts, in ascending order."""
        step = self.decoder_sparse_step
        dense = {*range(self.first_k_dense), *(self.mlp_only_layers or ())}
        return [index for index in range(step - 1, self.num_hidden_layers, step) if index not in dense]

    @property
    def shortcuts(self) -> list[range]:
        """For each MoE layer with a shortcut, the indices of the layers that its routed experts bypass."""
        ends = [index + 1 for index in self.moe_layers] if self.moe_shortcut else []
        return [range(end - self.moe_shortcut, end) for end in ends]

    def _check_types(self) -> None:
        for name in _SIZES:
            value = getattr(self, name)
            if name not in _OPTIONAL_SIZES or value is not None:
                _require(type(value) is int and value >= 1, name, f"must be an integer >= 1, got {value!r}")
        for name in ("num_shared_experts", "first_k_dense", "moe_shortcut"):
            value = getattr(self, name)
            _require(type(value) is int and value >= 0, name, f"must be an integer >= 0, got {value!r}")
        for name in _RATES:
            value = getattr(self, name)
            _require(
                type(value) in (int, float) and value >= 0, name, f"must be a number >= 0, got {value!r}"
            )
        for name in _FLAGS:
            value = getattr(self, name)
            _require(type(value) is bool, name, f"must be true or false, got {value!r}")

    def _check_values(self, head_dim: int) -> None:
        _require(head_dim % 2 == 0, "head_dim", f"must be even for the rotary embedding, got {head_dim}")
        _require(
            self.num_attention_heads % self.num_key_value_heads == 0,
            "num_key_value_heads",
            f"{self.num_key_value_heads} does not divide num_attention_heads {self.num_attention_heads}",
        )
        self._check_layers()
        self._check_shortcut()
        _require(
            self.moe_latent_size is None or self.moe_latent_size < self.hidden_size,
            "moe_latent_size",
            f"must be below hidden_size {self.hidden_size}, got {self.moe_latent_size}; omit it for full-width experts",
        )
        _require(
            self.num_experts_per_tok <= self.num_experts,
            "num_experts_per_tok",
            f"{self.num_experts_per_tok} is more than num_experts {self.num_experts}",
        )
        self._check_groups()
        known = self.scoring in SCORINGS
        _require(known, "scoring", f"must be one of {', '.join(SCORINGS)}, got {self.scoring!r}")
        _require(
            self.hidden_act in ACT2FN, "hidden_act", f"transformers has no activation {self.hidden_act!r}"
        )
        _require(
            self.routed_scaling_factor > 0,
            "routed_scaling_factor",
            f"must be above 0, got {self.routed_scaling_factor}",
        )
        _require(
            self.attention_dropout < 1, "attention_dropout", f"must be below 1, got {self.attention_dropout}"
        )

    def _check_layers(self) -> None:
        layers = self.num_hidden_layers
        _require(
            self.first_k_dense < layers,
            "first_k_dense",
            f"must be below num_hidden_layers {layers}, got {self.first_k_dense}",
        )
        dense = [] if self.mlp_only_layers is None else self.mlp_only_layers
        _require(
            type(dense) is list and all(type(index) is int and index >= 0 for index in dense),
            "mlp_only_layers",
            f"must be a list of layer indices, counted from 0, got {dense!r}",
        )
        _require(
            bool(self.moe_layers),
            "mlp_only_layers" if dense else "decoder_sparse_step",
            f"none of the {layers} layers has routed experts with first_k_dense {self.first_k_dense}, "
            f"decoder_sparse_step {self.decoder_sparse_step} and mlp_only_layers {dense}",
        )

    def _check_shortcut(self) -> None:
        longest = min(later - earlier for earlier, later in pairwise([-1, *self.moe_layers]))
        _require(
            self.moe_shortcut <= longest,
            "moe_shortcut",
            f"must be at most {longest} with routed experts in layers {self.moe_layers}, got {self.moe_shortcut}; "
            "a shortcut cannot start before the previous MoE layer has ended, or before the first layer",
        )
        _require(
            self.moe_shortcut == 0 or self.num_shared_experts > 0,
            "moe_shortcut",
            "needs num_shared_experts above 0, because an MoE layer would otherwise have no MLP of its own",
        )

    def _check_groups(self) -> None:
        size, left = divmod(self.num_experts, self.n_group)
        _require(
            self.n_group == 1 or (not left and size >= 2),
            "n_group",
            f"cannot split {self.num_experts} experts into {self.n_group} equal groups of at least 2",
        )
        _require(
            self.topk_group <= self.n_group,
            "topk_group",
            f"{self.topk_group} is more than n_group {self.n_group}",
        )
        _require(
            self.num_experts_per_tok <= self.topk_group * size,
            "topk_group",
            f"{self.topk_group} of {self.n_group} groups have fewer experts than num_experts_per_tok "
            f"{self.num_experts_per_tok}",
        )


def _require(ok: bool, field: str, expected: str) -> None:
    if not ok:
        raise ValueError(f"FragmentMoeConfig.{field}: {expected}")
