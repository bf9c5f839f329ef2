"""How many parameters a model has, and where: in the trunk, in experts, at work for one token; and its FLOPs per token.

Plain counting, layer by layer, within 1.5 % of the published totals of 14 models (Mixtral to Kimi-K2) but for
Granite-3.0-1B, whose "1.3B" is rounded (2.7 %). Publishers count active parameters in different ways, so more than
one count is given.
"""

from __future__ import annotations

import functools
from dataclasses import dataclass, fields
from statistics import fmean

from moe_fragment.planning.shape import ModelShape


@dataclass(frozen=True, kw_only=True)
class Parameters:
    """Numbers of parameters (not bytes)."""

    total: int
    """All parameters."""
    embedding: int
    """The input embedding."""
    head: int
    """The output head; 0 if it reuses the embedding."""
    attention: int
    """Attention of all layers, their query and key norms included."""
    one_expert: int
    """One routed expert."""
    experts: int
    """All routed experts of all layers."""
    active_experts: int
    """Routed experts one token passes through."""
    one_dense_layer: int
    """A layer without experts; 0 if there is none."""
    one_sparse_layer: int
    """A layer with experts, apart from the routed ones; 0 if there is none."""
    last_norm: int
    """The norm between the last layer and the head."""

    @property
    def trunk(self) -> int:
        """What every cluster holds: everything but routed experts."""
        return self.total - self.experts

    @property
    def active(self) -> int:
        """Parameters at work for one token, the input embedding and the head included."""
        return self.trunk + self.active_experts

    @property
    def active_without_embedding(self) -> int:
        """Like ``active``, the input embedding not counted (gpt-oss's convention) unless it is also the head."""
        return self.active - (0 if self.is_tied else self.embedding)

    @property
    def is_tied(self) -> bool:
        """Whether the head multiplies with the embedding; a bias may be all that it has of its own."""
        return self.head < self.embedding

    @property
    def head_matrix(self) -> int:
        """What the head multiplies with, and its bias."""
        return self.head + (self.embedding if self.is_tied else 0)

    @property
    def matmul(self) -> int:
        """Active parameters that multiply something: the head counts, the look-up in the embedding does not."""
        return self.active_without_embedding


@dataclass(frozen=True, kw_only=True)
class TrainableParameters:
    """The trainable part of the `Parameters` attributes of the same names. Per-layer counts are means."""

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

    @property
    def total(self) -> int:
        """All trainable parameters."""
        return self.trunk + self.experts


@functools.lru_cache(maxsize=1024)
def count_trainable(shape: ModelShape, layers: range | None = None) -> TrainableParameters:
    """Count the parameters that have gradients and optimizer state, and that are synced and checkpointed.

    Args:
        shape: the model.
        layers: the decoder layers over which per-layer counts are averaged, such as a pipeline stage. Default: all.
    """
    counts, given = count(shape), shape.trainable
    if given is None:
        return TrainableParameters(
            **{field.name: getattr(counts, field.name) for field in fields(TrainableParameters)}
        )
    layers = range(shape.num_layers) if layers is None else layers
    dense = slice(layers.start, min(layers.stop, shape.dense_layers))
    sparse = slice(max(layers.start, shape.dense_layers), layers.stop)
    head_matrix = given.head + (given.embedding if counts.is_tied else 0)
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
    )


def count_synced(shape: ModelShape, replicated: int) -> float:
    """Count the trainable parameters that every cluster holds: the trunk and `replicated` experts per layer."""
    trained = count_trainable(shape)
    return trained.trunk + trained.experts * replicated / max(1, shape.num_experts)


def count_overlappable(shape: ModelShape) -> int:
    """Trainable trunk parameters after the first MoE layer, whose all-reduce can overlap with backward."""
    layers = range(shape.dense_layers + 1, shape.num_layers)
    trained = count_trainable(shape, layers)
    return round(len(layers) * trained.one_sparse_layer) + trained.last_norm + trained.head


@functools.lru_cache(maxsize=64)
def count(shape: ModelShape) -> Parameters:
    """Count the parameters of ``shape``.

    Source: the models' own definitions; latent attention from DeepSeek-V2 (arXiv:2405.04434, appendix C).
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
    one_sparse_layer = both + router + shared
    if shape.counted is not None:
        one_dense_layer, one_sparse_layer = shape.counted.dense_layer, shape.counted.sparse_layer
        one_expert, norm = shape.counted.expert, shape.counted.ends
    experts = sparse * shape.num_experts * one_expert
    return Parameters(
        total=embedding
        + head
        + norm
        + shape.dense_layers * one_dense_layer
        + sparse * one_sparse_layer
        + experts,
        embedding=embedding,
        head=head,
        attention=attention,
        one_expert=one_expert,
        experts=experts,
        active_experts=sparse * shape.top_k * one_expert,
        one_dense_layer=one_dense_layer if shape.dense_layers else 0,
        one_sparse_layer=one_sparse_layer if sparse else 0,
        last_norm=norm,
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
        total = shape.q_lora_rank * (shape.hidden_size + 1 + queries)  # 1: the norm between the two
    else:
        total = shape.hidden_size * queries
    total += shape.hidden_size * (shape.kv_lora_rank + shape.qk_rope) + shape.kv_lora_rank
    total += shape.kv_lora_rank * shape.num_heads * (shape.qk_nope + shape.v_head_dim)
    return total + shape.num_heads * shape.v_head_dim * shape.hidden_size


def _expert(shape: ModelShape) -> int:
    inner = shape.moe_intermediate_size or 0
    return 3 * shape.hidden_size * inner + (2 * inner + shape.hidden_size if shape.expert_bias else 0)


def attention_flops_per_token(shape: ModelShape, sequence: int) -> float:
    """FLOPs per token, forward and backward, of scores and weighted sums over a causal context.

    A token looks back on half of ``sequence`` tokens on average; two matmuls of two FLOPs, three times (forward,
    and twice as much backward): ``6 * layers * sequence * heads * (key width + value width) / 2``. Layers that
    see a window or keep a state count as nothing here.
    Source: PaLM (arXiv:2204.02311, appendix B), halved for the causal mask as FlashAttention-2 counts
    (arXiv:2307.08691, section 4.1).
    """
    if shape.attention == "mla":
        widths = shape.qk_nope + shape.qk_rope + shape.v_head_dim
    else:
        widths = 2 * shape.head_width
    layers = shape.num_layers if shape.context_layers is None else shape.context_layers
    return 6.0 * layers * sequence * shape.num_heads * widths / 2


def training_flops_per_token(shape: ModelShape, sequence: int) -> float:
    """FLOPs per token, forward and backward: 6 N of active matrix parameters, and causal attention.

    A frozen parameter has no weight gradient, and costs 4 FLOPs instead of 6.

    Args:
        sequence: tokens per sequence; 0 leaves attention out (the plain 6 N rule).

    Source: Kaplan et al. (arXiv:2001.08361, section 2.1).
    """
    matrices = 4.0 * count(shape).matmul + 2.0 * count_trainable(shape).matmul
    return matrices + attention_flops_per_token(shape, sequence)
