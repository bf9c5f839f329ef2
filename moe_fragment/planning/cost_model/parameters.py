"""Parameter counts and training FLOPs per token.

Publishers count active parameters in different ways, so several counts are provided.
"""

from __future__ import annotations

import functools
from collections.abc import Collection
from dataclasses import dataclass, fields
from statistics import fmean

from moe_fragment.planning.shape import ModelShape


@dataclass(frozen=True, kw_only=True)
class Parameters:
    """A model's parameter counts by component."""

    total: int
    embedding: int
    head: int
    """Parameters of the output head, excluding a weight that is tied to the embedding."""
    attention: int
    """Attention parameters of all layers, including query and key norms."""
    one_expert: int
    experts: int
    """Parameters of all routed experts in all layers."""
    active_experts: int
    """Parameters of the routed experts that one token uses, over all layers."""
    one_dense_layer: int
    one_sparse_layer: int
    """Parameters of one MoE layer, excluding routed experts; 0 if there is none."""
    last_norm: int
    outsized_weight: int = 0
    """Parameters of a single tensor that exceeds an average layer; 0 if there is none. The other counts include it."""

    @property
    def trunk(self) -> int:
        """The number of trunk parameters: everything except the routed experts.

        Every cluster holds a copy of the trunk.
        """
        return self.total - self.experts

    @property
    def active(self) -> int:
        """Active parameters per token, including the input embedding and the output head."""
        return self.trunk + self.active_experts

    @property
    def active_without_embedding(self) -> int:
        """Active parameters per token, excluding an untied input embedding (gpt-oss's convention)."""
        return self.active - (0 if self.is_tied else self.embedding)

    @property
    def is_tied(self) -> bool:
        """Whether the output head shares its weight with the input embedding."""
        return self.head < self.embedding

    @property
    def head_matrix(self) -> int:
        """The number of parameters in the output head, counting its weight even if tied to the input embedding."""
        return self.head + (self.embedding if self.is_tied else 0)

    @property
    def matmul(self) -> int:
        """The number of active parameters per token, as used in FLOP estimates.

        The input embedding is excluded, because a lookup costs no FLOPs. Norms and biases are included.
        """
        return self.active_without_embedding


@dataclass(frozen=True, kw_only=True)
class TrainableParameters:
    """A model's trainable parameter counts by component.

    The field names match those of `Parameters`, which also counts frozen weights. Fields that describe a single layer
    hold the average over layers.
    """

    trunk: int
    experts: int
    embedding: int
    head: int
    head_matrix: int
    last_norm: int
    one_expert: float
    one_dense_layer: float
    one_sparse_layer: float
    matmul: float
    outsized_weight: int = 0

    @property
    def total(self) -> int:
        """All trainable parameters."""
        return self.trunk + self.experts


@functools.lru_cache(maxsize=1024)
def count_trainable(shape: ModelShape, layers: range | None = None) -> TrainableParameters:
    """Count the parameters that have gradients and optimizer state, and that are synced and checkpointed.

    Per-layer counts are averaged over `layers`, such as those of one pipeline stage. Default: all layers.
    """
    counts, given = count(shape), shape.trainable
    if given is None:
        return TrainableParameters(
            **{field.name: getattr(counts, field.name) for field in fields(TrainableParameters)}
        )
    layers = range(shape.num_layers) if layers is None else layers
    first_moe = shape.moe_layers_before(layers.start)
    end_moe = shape.moe_layers_before(layers.stop)
    dense = slice(layers.start - first_moe, layers.stop - end_moe)
    sparse = slice(shape.dense_layers + first_moe, shape.dense_layers + end_moe)
    head_matrix = given.head + (given.embedding if counts.is_tied else 0)
    may_train_outsized = max(*given.layers, given.ends) >= counts.outsized_weight
    return TrainableParameters(
        trunk=sum(given.layers) + given.embedding + given.head + given.ends,
        experts=shape.num_experts * sum(given.expert),
        embedding=given.embedding,
        head=given.head,
        head_matrix=head_matrix,
        last_norm=given.ends,
        one_expert=fmean(given.expert[sparse] or (0,)),
        one_dense_layer=fmean(given.layers[dense] or (0,)),
        one_sparse_layer=fmean(given.layers[sparse] or (0,)),
        matmul=sum(given.layers) + shape.top_k * sum(given.expert) + head_matrix + given.ends,
        outsized_weight=counts.outsized_weight if may_train_outsized else 0,
    )


def count_synced(shape: ModelShape, replicated: int) -> float:
    """Count the trainable parameters that every cluster holds: the trunk and `replicated` experts per layer."""
    trained = count_trainable(shape)
    return trained.trunk + trained.experts * replicated / max(1, shape.num_experts)


def count_overlappable(shape: ModelShape) -> int:
    """Count the parameters whose gradient all-reduce can overlap with the backward pass.

    These are the trainable trunk parameters of the head and of all layers but the first, whose gradients come too late.
    """
    layers = range(1, shape.num_layers)
    trained = count_trainable(shape, layers)
    sparse = len(shape.moe_layers) - shape.moe_layers_before(1)
    in_layers = sparse * trained.one_sparse_layer + (len(layers) - sparse) * trained.one_dense_layer
    return round(in_layers) + trained.head


@functools.lru_cache(maxsize=64)
def count(shape: ModelShape) -> Parameters:
    """Count a model's parameters, following the layer definitions in transformers.

    With hidden size D, the components have these sizes, plus biases and norms:

    * Embedding or output head: `vocabulary size * D`.
    * Gated feed-forward block: `3 * D * intermediate size`.
    * Router: `D * number of experts`.
    * Latent projections: `2 * D * latent width`.
    * Grouped-query attention: `2 * D * (query heads + key heads) * head size`.
    * Multi-head latent attention: as in DeepSeek-V2 (arXiv:2405.04434, appendix C).
    """
    norm = shape.hidden_size * (2 if shape.ln_bias else 1)
    layers, sparse = shape.num_layers, shape.num_layers - shape.dense_layers
    embedding = shape.vocab_size * shape.hidden_size
    head = 0 if shape.tie_word_embeddings else embedding
    if shape.lm_head_bias:
        head += shape.vocab_size
    attention = layers * (_latent_attention(shape) if shape.attention == "mla" else _grouped_attention(shape))
    one_expert = _expert(shape) if shape.num_experts else 0
    router = shape.hidden_size * shape.num_experts + (shape.num_experts if shape.router_bias else 0)
    shared = 3 * shape.hidden_size * shape.shared_intermediate_size
    shared += shape.hidden_size if shape.shared_gate else 0
    both = attention // layers + shape.norms_per_layer * norm
    one_dense_layer = both + 3 * shape.hidden_size * (shape.intermediate_size or 0)
    one_sparse_layer = both + router + shared + shape.latent_parameters
    if shape.counted is not None:
        one_dense_layer, one_sparse_layer = shape.counted.dense_layer, shape.counted.sparse_layer
        one_expert, norm = shape.counted.expert, shape.counted.ends
    experts = sparse * shape.num_experts * one_expert
    trunk = embedding + head + norm + shape.dense_layers * one_dense_layer + sparse * one_sparse_layer
    return Parameters(
        total=trunk + experts,
        embedding=embedding,
        head=head,
        attention=attention,
        one_expert=one_expert,
        experts=experts,
        active_experts=sparse * shape.top_k * one_expert,
        one_dense_layer=one_dense_layer if shape.dense_layers else 0,
        one_sparse_layer=one_sparse_layer if sparse else 0,
        last_norm=norm,
        outsized_weight=shape.counted.outsized_weight if shape.counted else 0,
    )


def _grouped_attention(shape: ModelShape) -> int:
    queries, keys = shape.num_heads * shape.head_width, shape.num_kv_heads * shape.head_width
    total = shape.hidden_size * (2 * queries + 2 * keys)
    if shape.attn_bias != "none":
        total += queries + 2 * keys
    if shape.attn_bias == "qkvo":
        total += shape.hidden_size
    if shape.qk_norm == "per_head":
        total += 2 * shape.head_width
    elif shape.qk_norm == "full":
        total += queries + keys
    return total + (shape.num_heads if shape.sinks else 0)


def _latent_attention(shape: ModelShape) -> int:
    queries = shape.num_heads * (shape.qk_nope + shape.qk_rope)
    if shape.q_lora_rank:
        total = shape.q_lora_rank * (shape.hidden_size + 1 + queries)  # The 1 is the latent norm.
    else:
        total = shape.hidden_size * queries
    total += shape.hidden_size * (shape.kv_lora_rank + shape.qk_rope) + shape.kv_lora_rank
    total += shape.kv_lora_rank * shape.num_heads * (shape.qk_nope + shape.v_head_dim)
    return total + shape.num_heads * shape.v_head_dim * shape.hidden_size


def _expert(shape: ModelShape) -> int:
    return shape.expert_matrices + (shape.expert_up_width + shape.expert_width if shape.expert_bias else 0)


def attention_flops_per_token(shape: ModelShape, sequence: int) -> float:
    """Return `attention_flops_of_layers` for all layers of the model."""
    return attention_flops_of_layers(shape, sequence, None)


def attention_flops_of_layers(shape: ModelShape, sequence: int, held: Collection[int] | None) -> float:
    """Return the FLOPs per token of causal attention, for the forward and backward passes together.

    Only the attention scores and the weighted sums of values are counted:
    `6 * layers * sequence * heads * (key width + value width) / 2`. This is PaLM's formula (arXiv:2204.02311, appendix
    B), halved for the causal mask (arXiv:2307.08691, section 4.1).

    `layers` is `shape.context_layers`, the number of full-attention layers. If that field is None, all layers count,
    including sliding-window and state-space layers.

    A traced shape instead adds up its layers, each with its own heads, window or recurrent matmuls. `held`
    limits the count to the layers with these indices.
    """
    held = range(shape.num_layers) if held is None else held
    if shape.traced is not None:
        return 3 * sum(
            sum(index in held for index in trace.layers) * trace.token_mixing_flops(sequence)
            for trace in shape.traced.layer_types
        )
    if shape.attention == "mla":
        widths = shape.qk_nope + shape.qk_rope + shape.v_head_dim
    else:
        widths = 2 * shape.head_width
    layers = shape.num_layers if shape.context_layers is None else shape.context_layers
    return 6.0 * layers * sequence * shape.num_heads * widths / 2 * (len(held) / shape.num_layers)


def training_flops_per_token(shape: ModelShape, sequence: int) -> float:
    """Return the training FLOPs per token, for the forward and backward passes together.

    Each active parameter costs 6 FLOPs (Kaplan et al., arXiv:2001.08361, section 2.1). A frozen parameter costs 4,
    because it needs no weight gradient. The backward pass is assumed to reach every layer, even if the first layers are
    frozen.

    Causal attention over `sequence` tokens is added; pass 0 to omit it. Activation recomputation, the optimizer and the
    router's sort are not counted.
    """
    matrices = 4.0 * count(shape).matmul + 2.0 * count_trainable(shape).matmul
    return matrices + attention_flops_per_token(shape, sequence)
