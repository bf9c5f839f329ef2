"""Tests the memory model against DeepSpeed's estimates and measured memory."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.catalogue import models
from moe_fragment.planning.cost_model import activations
from moe_fragment.planning.cost_model.layout import dispatched_tokens, expert_rows, stages
from moe_fragment.planning.cost_model.memory import Memory, memory
from moe_fragment.planning.cost_model.outer_state import outer_state
from moe_fragment.planning.cost_model.parameters import count
from moe_fragment.planning.cost_model.zero_buffers import BUCKET
from moe_fragment.planning.fleet import Site
from moe_fragment.planning.job import Job
from moe_fragment.planning.shape import ModelShape, ParameterCounts, Trainable, from_transformers
from moe_fragment.schema import FieldError
from moe_fragment.settings.activation_checkpointing import Level

CATALOGUE = models()
LLAMA_3_8B = ModelShape(
    hidden_size=4096,
    num_layers=32,
    num_heads=32,
    num_kv_heads=8,
    intermediate_size=14336,
    vocab_size=128256,
)
SMALL = ModelShape(
    hidden_size=256,
    num_layers=4,
    num_heads=8,
    num_kv_heads=8,
    head_dim=32,
    vocab_size=256,
    num_experts=8,
    top_k=2,
    moe_intermediate_size=256,
    qk_norm="per_head",
)


def site(ranks: int = 8, accelerator: str = "gpu") -> Site:
    return Site(name="here", ranks=ranks, accelerator=accelerator, flops=1e14, flops_source="given")


def single_cluster(shape: ModelShape, **changes: Any) -> tuple[Job, Candidate]:
    """Return a job and a candidate for one cluster that holds all experts."""
    job = Job(model=shape, sequence_length=1024, batch=64)
    return job, Candidate(strategy="allreduce", batches=(64,), pinned=(shape.num_experts,), **changes)


def rank_memory(shape: ModelShape, ranks: int = 8, **changes: Any) -> Memory:
    job, candidate = single_cluster(shape, **changes)
    return memory(job, site(ranks), candidate, experts_held=shape.num_experts, cluster=0)


@pytest.mark.parametrize("layout", [{"zero": 3}, {"zero": 1, "stages": 8}], ids=["ZeRO-3", "pipeline"])
def test_some_rank_holds_an_outsized_weight_whole(layout: dict[str, int]) -> None:
    table = 50_000_000_000
    layers = LLAMA_3_8B.num_layers
    counted = ParameterCounts(
        dense_layer=table // layers, sparse_layer=0, expert=0, ends=0, outsized_weight=table
    )
    adapters = Trainable(layers=(1000,) * layers, expert=(0,) * layers)
    shape = LLAMA_3_8B.model_copy(update={"counted": counted, "trainable": adapters})
    assert 2 * table < rank_memory(shape, **layout).total < 3 * table


def test_llama_3_8b_parameter_count() -> None:
    assert count(LLAMA_3_8B).total == 8_030_261_248  # as published with its weights


@pytest.mark.parametrize(
    "shape", [LLAMA_3_8B, CATALOGUE["Mixtral-8x7B"].shape], ids=["Llama-3-8B", "Mixtral-8x7B"]
)
@pytest.mark.parametrize("ranks", [1, 8, 64])
def test_zero_3_is_18_bytes_per_parameter_and_rank(shape: ModelShape, ranks: int) -> None:
    # DeepSpeed 0.19, estimate_zero3_model_states_mem_needs without offload: int(18 * total_params / total_gpus),
    # besides 4 bytes per parameter of the largest layer.
    total = count(shape).total
    assert rank_memory(shape, ranks, zero=3).states == pytest.approx(18 * total / ranks, abs=1)


@pytest.mark.parametrize(
    ("zero", "whole", "shared"),
    [(0, 2 + 2 + 12, 0), (1, 2 + 4, 12), (2, 2, 16), (3, 0, 18)],
)
def test_bytes_per_parameter_in_bf16(zero: int, whole: int, shared: int) -> None:
    total = count(LLAMA_3_8B).total
    assert rank_memory(LLAMA_3_8B, zero=zero).states == pytest.approx(total * (whole + shared / 8))


@pytest.mark.parametrize(("zero", "whole", "shared"), [(0, 16, 0), (1, 8, 12), (2, 4, 16), (3, 0, 20)])
def test_bytes_per_parameter_in_fp32(zero: int, whole: int, shared: int) -> None:
    job, candidate = single_cluster(LLAMA_3_8B, zero=zero)
    job = job.model_copy(update={"dtype": "fp32"})
    result = memory(job, site(), candidate, experts_held=0, cluster=0)
    assert result.states == pytest.approx(count(LLAMA_3_8B).total * (whole + shared / 8))


@pytest.mark.parametrize("spread", [False, True])
def test_muon_keeps_one_moment_for_decoder_layers(spread: bool) -> None:
    shape = CATALOGUE["Mixtral-8x7B"].shape
    counts = count(shape)
    job, candidate = single_cluster(shape, zero=3, expert_parallel=spread)
    result = {
        optimizer: memory(
            job.model_copy(update={"optimizer": optimizer}), site(), candidate, experts_held=8, cluster=0
        )
        for optimizer in ("adamw", "muon")
    }
    inside = counts.total - counts.embedding - counts.head - counts.last_norm
    assert result["adamw"].states - result["muon"].states == pytest.approx(4 * inside / 8)
    assert result["muon"].total < result["adamw"].total


def test_zero_2_is_within_deepspeeds_estimate() -> None:
    # estimate_zero2_model_states_mem_needs, no offload: 2 N + 18 N / n, of which 2 are bf16 gradients that the fp32
    # accumulation does not keep.
    total = count(LLAMA_3_8B).total
    result = rank_memory(LLAMA_3_8B, zero=2)
    estimate = 2 * total + 18 * total / 8
    assert result.states < estimate < result.states + result.workspace


def test_zero_2_offloaded() -> None:
    # The same with cpu_offload: 2 N on the accelerator, 16 N / n and more on the host.
    total = count(LLAMA_3_8B).total
    result = rank_memory(LLAMA_3_8B, zero=2, offload=True)
    assert result.states == 2 * total
    assert result.host == pytest.approx(16 * total / 8)
    assert result.step_workspace == 2 * 2 * BUCKET  # the bf16 bucket and its copy


def test_host_memory_during_loading() -> None:
    """Loading needs one parameter at a time, unless DeepSpeed has to flatten the weights on the host."""
    shape = CATALOGUE["Mixtral-8x7B"].shape
    job, candidate = single_cluster(shape, zero=3)
    counts = count(shape)

    def host(held: int, accelerator_bytes: float = 80e9, **changes: Any) -> float:
        there = replace(site(), memory_bytes=accelerator_bytes)
        way = replace(candidate, pinned=(held,), **changes)
        return memory(job, there, way, experts_held=held, cluster=0).host

    assert host(8) == pytest.approx(8 * 8 * counts.one_expert * 2 / 3)
    assert host(4) == host(8) / 2
    assert host(0) == 8 * counts.embedding
    assert host(8, zero=2) == 2 * 2 * counts.total
    assert host(8, 200e9, zero=2) == host(8)


def test_streaming_diloco_keeps_two_thirds_more() -> None:
    # arXiv:2501.18512: memory grows by 66 %, counting parameters and Adam's two moments before.
    job = Job(model=LLAMA_3_8B, sequence_length=1024, batch=64)
    candidate = Candidate(
        strategy="streaming_diloco", batches=(32, 32), pinned=(0, 0), every=100, fragments=8
    )
    result = memory(job, site(1), candidate, experts_held=0, cluster=0)
    assert result.outer_state / (result.masters + result.optimizer) == pytest.approx(2 / 3)
    assert result.host > result.outer_state  # and none of it on the accelerator
    assert (
        result.total
        == memory(job, site(1), replace(candidate, strategy="allreduce"), experts_held=0, cluster=0).total
    )
    quarter = memory(job, site(4), candidate, experts_held=0, cluster=0, rails=4)
    assert quarter.outer_state == result.outer_state / 4


@pytest.mark.parametrize(
    ("strategy", "copies"),
    [
        ("allreduce", (0, 0)),
        ("butterfly", (0, 0)),
        ("local_sgd", (1, 1)),
        ("diloco", (2, 2)),
        ("decoupled", (3, 1)),
        ("parameter_server", (2, 1)),
        ("pipeline", (0, 0)),
    ],
)
def test_outer_state_per_strategy(strategy: Any, copies: tuple[int, int]) -> None:
    job = Job(model=LLAMA_3_8B, sequence_length=1024, batch=64)
    candidate = Candidate(strategy=strategy, batches=(32, 32), pinned=(0, 0), codec="int2")
    vector = 4 * count(LLAMA_3_8B).total / 8  # all ranks share it
    for cluster, number in enumerate(copies):
        result = memory(job, site(), candidate, experts_held=0, cluster=cluster)
        assert result.outer_state == number * vector
        assert result.error_feedback == (0 if strategy == "pipeline" else 2 * vector)


@pytest.mark.parametrize(("zero", "ranks", "spanned"), [(3, 32, 8), (1, 4, 8), (1, 16, 2), (2, 64, 1)])
def test_sync_buffer_grows_if_a_rank_has_few_layers(zero: int, ranks: int, spanned: int) -> None:
    """The model has 32 layers. A rank with two of them holds parts of only two of the eight fragments."""
    candidate = Candidate(
        strategy="streaming_diloco", batches=(64, 64), pinned=(0, 0), fragments=8, zero=zero
    )
    few, many = (outer_state(candidate, 8e9, cluster=0, rails=1, ranks=ranks, layers=n) for n in (32, 3200))
    assert few.buffers - many.buffers == pytest.approx(4 * 8e9 / ranks * (1 / spanned - 1 / 8))


def test_replicated_experts_are_synced_like_the_trunk() -> None:
    job = Job(model=SMALL, sequence_length=256, batch=16)
    candidate = Candidate(strategy="diloco", batches=(8, 8), pinned=(3, 3), replicated=2)
    counts = count(SMALL)
    result = memory(job, site(2), candidate, experts_held=5, cluster=1)
    assert result.outer_state == 8 * (counts.trunk + 2 * 4 * counts.one_expert) / 2


LAYOUTS: dict[str, tuple[dict[str, Any], dict[tuple[int, int], float]]] = {
    "expert parallel, ZeRO-3": ({"zero": 3, "expert_parallel": True}, {(8, 2): 0.88, (32, 8): 0.85}),
    "expert parallel, ZeRO-1": ({"zero": 1, "expert_parallel": True}, {(8, 2): 0.87, (32, 8): 0.87}),
    "2 stages, 4 micro-batches": ({"stages": 2, "micro_batches": 4}, {(8, 2): 0.58, (32, 8): 0.56}),
    "2 stages, 8 micro-batches": ({"stages": 2, "micro_batches": 8}, {(8, 2): 0.49, (32, 8): 0.50}),
    "ZeRO-1": ({"zero": 1}, {(8, 2): 0.89, (32, 8): 0.85}),
}


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("experts", [(8, 2), (32, 8)])
def test_measured_layouts(layout: str, experts: tuple[int, int]) -> None:
    # Measured resident memory relative to ZeRO-3, on two clusters of two ranks in fp32.
    shape = SMALL.model_copy(update={"num_experts": experts[0], "top_k": experts[1]})
    job = Job(model=shape, sequence_length=256, batch=16, dtype="fp32", activation_checkpointing=False)
    half = experts[0] // 2

    def total(**changes: Any) -> float:
        candidate = Candidate(strategy="allreduce", batches=(8, 8), pinned=(half, half), **changes)
        return memory(job, site(2, "cpu"), candidate, experts_held=half, cluster=0).total

    changes, measured = LAYOUTS[layout]
    assert total(**changes) / total(zero=3) == pytest.approx(measured[experts], abs=0.14)


@pytest.mark.parametrize("dtype", ["fp32", "bf16"])
@pytest.mark.parametrize(("hidden", "experts", "top_k"), [(256, 8, 2), (128, 16, 4)])
def test_activations_are_what_autograd_keeps(dtype: Any, hidden: int, experts: int, top_k: int) -> None:
    """Measure saved bytes per layer as the difference between a three-layer and a one-layer Qwen3-MoE."""
    import torch
    from transformers import Qwen3MoeConfig, Qwen3MoeForCausalLM

    from moe_fragment.models.fragment import fragment
    from moe_fragment.placement import Placement
    from tests.fabric.pair import NAMES, fabrics

    def kept(layers: int) -> tuple[int, dict[str, Any]]:
        config = Qwen3MoeConfig(
            vocab_size=64,
            hidden_size=hidden,
            intermediate_size=hidden,
            moe_intermediate_size=hidden,
            num_hidden_layers=layers,
            num_attention_heads=hidden // 32,
            num_key_value_heads=hidden // 64,
            head_dim=32,
            num_experts=experts,
            num_experts_per_tok=top_k,
        )
        model = Qwen3MoeForCausalLM(config).to(torch.float32 if dtype == "fp32" else torch.bfloat16)
        layout = {layer: [list(range(experts))] for layer in range(layers)}
        fragment(model, Placement(clusters=NAMES[:1], num_experts=experts, layers=layout), fabrics(1)[0])
        own = {parameter.untyped_storage().data_ptr() for parameter in model.parameters()}
        held: dict[int, Any] = {}

        def pack(tensor: Any) -> Any:
            storage = tensor.untyped_storage()
            if storage.data_ptr() not in own:
                held[storage.data_ptr()] = storage
            return tensor

        with torch.autograd.graph.saved_tensors_hooks(pack, lambda tensor: tensor):
            logits = model(input_ids=torch.zeros(1, 128, dtype=torch.int64), use_cache=False).logits
        assert logits.grad_fn is not None
        return sum(storage.nbytes() for storage in held.values()), config.to_dict()

    one, config = kept(1)
    three, _ = kept(3)
    shape = from_transformers(config)
    item = activations.ITEM_BYTES[dtype]
    predicted = activations.sparse_layer_bytes(shape, item) + top_k * activations.row_bytes(shape, item)
    assert predicted == pytest.approx((three - one) / 2 / 128, rel=0.02)


@pytest.mark.parametrize(("family", "least"), [("qwen3_moe", 0.99), ("gpt_oss", 0.3)])
def test_scores_bound_what_eager_attention_saves(family: str, least: float) -> None:
    import torch
    from transformers import AutoConfig, AutoModelForCausalLM

    sizes = {"hidden_size": 16, "intermediate_size": 16, "moe_intermediate_size": 16, "vocab_size": 16}
    heads = {"num_attention_heads": 4, "num_key_value_heads": 4, "head_dim": 4}
    experts = {"num_local_experts": 4, "num_experts_per_tok": 2}
    config = AutoConfig.for_model(family, num_hidden_layers=1, **sizes, **heads, **experts)
    model = AutoModelForCausalLM.from_config(config, attn_implementation="eager", dtype=torch.bfloat16)
    length = 100
    saved = {}

    def pack(tensor: torch.Tensor) -> torch.Tensor:
        if tensor.dim() > 2 and min(tensor.shape[-2:]) >= length:
            saved[tensor.untyped_storage().data_ptr()] = tensor.untyped_storage().nbytes()
        return tensor

    with torch.autograd.graph.saved_tensors_hooks(pack, lambda tensor: tensor):
        model(input_ids=torch.zeros(1, length, dtype=torch.int64), use_cache=False)
    predicted = length * activations.score_bytes(from_transformers(config.to_dict()), length, 2)
    assert least * predicted <= sum(saved.values()) <= predicted


def test_eager_attention_needs_more_memory() -> None:
    job, candidate = single_cluster(CATALOGUE["Mixtral-8x7B"].shape, zero=3)
    fused = memory(job, site(), candidate, experts_held=8, cluster=0)
    eager = memory(
        job.model_copy(update={"eager_attention": True}), site(), candidate, experts_held=8, cluster=0
    )
    assert eager.activations - fused.activations == pytest.approx(8 * 32 * 1024**2 * 6)


def test_checkpointing_keeps_a_layer_and_inputs() -> None:
    job, candidate = single_cluster(CATALOGUE["Mixtral-8x7B"].shape, zero=3)
    without = job.model_copy(update={"activation_checkpointing": False})
    less = memory(job, site(), candidate, experts_held=8, cluster=0).activations
    whole = memory(without, site(), candidate, experts_held=8, cluster=0).activations
    inputs = 8 * 1024 * 32 * (2 * 4096 + 8 * 2)
    assert less == pytest.approx(whole / 32 + inputs)


def test_selective_checkpointing_drops_the_norms_and_a_fraction_recomputes_whole_layers() -> None:
    job, candidate = single_cluster(CATALOGUE["Mixtral-8x7B"].shape)

    def saved_bytes(level: Level) -> float:
        return memory(job, site(), replace(candidate, recompute=level), experts_held=8, cluster=0).activations

    layer = saved_bytes(False) / 32
    norms = 8 * 1024 * 2 * 4 * 4096
    inputs = 8 * 1024 * (2 * 4096 + 8 * 2)
    assert saved_bytes("selective") == pytest.approx(31 * (layer - norms) + layer)
    assert saved_bytes(0.25) == pytest.approx(8 * inputs + 23 * (layer - norms) + layer)


def test_only_recomputed_layers_release_fetched_experts_and_keep_received_tokens() -> None:
    job = Job(model=SMALL, sequence_length=100, batch=16)
    pinned = Candidate(strategy="allreduce", batches=(8, 8), pinned=(4, 4))

    def usage(exchange: Any, level: Level) -> Any:
        return memory(
            job, site(2), replace(pinned, exchange=exchange, recompute=level), experts_held=4, cluster=0
        )

    levels = (False, "selective", 0.5, True)
    stack = 2 * 4 * count(SMALL).one_expert
    assert [usage("weights", level).exchange_buffers / stack for level in levels] == [6, 6, 5, 3]
    # A layer's messages are the tokens and the outputs in both directions, of which it keeps a quarter.
    messages = usage("tokens", False).staging
    assert [usage("tokens", level).staging / messages for level in levels] == pytest.approx([1, 1, 1.5, 2])


def test_stages_of_1f1b() -> None:
    _, candidate = single_cluster(SMALL, stages=3, micro_batches=2)
    result = stages(SMALL, candidate, 0)
    assert [stage.sparse for stage in result] == [2, 1, 1]
    assert [stage.in_flight for stage in result] == [2, 2, 1]
    assert [stage.is_first for stage in result] == [True, False, False]
    assert [stage.is_last for stage in result] == [False, False, True]
    over = Candidate(strategy="pipeline", batches=(8, 8), pinned=(8, 8), stages=2, micro_batches=8)
    assert [stage.in_flight for stage in stages(SMALL, over, 0)] == [4, 3]
    assert [stage.in_flight for stage in stages(SMALL, over, 1)] == [2, 1]


def test_dense_layers_come_first() -> None:
    shape = CATALOGUE["DeepSeek-V3"].shape
    _, candidate = single_cluster(shape, stages=4)
    result = stages(shape, candidate, 0)
    assert [(stage.dense, stage.sparse) for stage in result] == [(3, 13), (0, 15), (0, 15), (0, 15)]


@pytest.mark.parametrize("name", CATALOGUE)
def test_stages_hold_the_whole_model(name: str) -> None:
    shape = CATALOGUE[name].shape
    weights = rank_memory(shape, 1).weights
    assert weights == 2 * count(shape).total


def test_only_the_last_stage_has_logits() -> None:
    job, candidate = single_cluster(SMALL, stages=2, micro_batches=4)
    job = job.model_copy(update={"activation_checkpointing": False})
    assert memory(job, site(), candidate, experts_held=8, cluster=0).logits == 0  # the first is the fullest
    assert rank_memory(SMALL).logits == 8 * 1024 * 256 * 12


def test_expert_load_with_pinned_experts() -> None:
    job = Job(model=SMALL, sequence_length=100, batch=16)
    even = Candidate(strategy="allreduce", batches=(8, 8), pinned=(4, 4))
    own = 2 * 4 * 100
    for cluster in (0, 1):
        rows = expert_rows(job, site(2), even, experts_held=4, cluster=cluster)
        assert rows == pytest.approx(1.25 * own)
    everywhere = replace(even, pinned=(0, 0), replicated=8)
    assert expert_rows(job, site(2), everywhere, experts_held=8, cluster=0) == own
    at_home = replace(even, exchange="local")
    assert expert_rows(job, site(2), at_home, experts_held=4, cluster=0) == own
    one = replace(even, pinned=(8, 0))
    assert expert_rows(job, site(2), one, experts_held=8, cluster=0) == pytest.approx(
        2 * own
    )  # Capped at the total load.
    assert expert_rows(job, site(2), one, experts_held=0, cluster=1) == 0


def test_dispatched_token_counts() -> None:
    job = Job(model=SMALL, sequence_length=100, batch=16)
    even = Candidate(strategy="allreduce", batches=(12, 4), pinned=(4, 4))
    uses_other = 1 - (4 * 3) / (8 * 7)
    sent, arrived = dispatched_tokens(job, site(2), even, experts_held=4, cluster=0)
    assert sent == pytest.approx(600 * uses_other)
    assert arrived == pytest.approx(200 * uses_other)
    for other in (replace(even, exchange="local"), replace(even, pinned=(0, 0), replicated=8)):
        assert dispatched_tokens(job, site(2), other, experts_held=8, cluster=0) == (0, 0)


def test_expert_parallel_shards_are_not_partitioned_again() -> None:
    spread = rank_memory(SMALL, 4, expert_parallel=True)
    shared = rank_memory(SMALL, 4)
    counts = count(SMALL)
    assert spread.expert_weights == 2 * 2 * 4 * counts.one_expert
    assert spread.expert_optimizer == 4 * spread.expert_weights
    assert spread.weights == 2 * counts.trunk
    assert shared.expert_weights == 0
    assert spread.exchange_buffers > shared.exchange_buffers == 0
    assert spread.updated_parameters == pytest.approx(shared.updated_parameters)
    assert (
        rank_memory(SMALL, 16, expert_parallel=True).expert_weights == 2 * 4 * counts.one_expert
    )  # half have none


@pytest.mark.parametrize("accelerator", ["cpu", "gpu"])
def test_checkpoint_snapshot_is_counted_but_not_required(accelerator: str) -> None:
    candidate = Candidate(strategy="diloco", batches=(8, 8), pinned=(0, 0))
    saving, plain = (
        memory(
            Job(model=LLAMA_3_8B, sequence_length=256, batch=16, saves_periodically=saves),
            site(1, accelerator),
            candidate,
            experts_held=0,
            cluster=0,
        )
        for saves in (True, False)
    )
    assert saving.resident - plain.resident == pytest.approx((12 + 8) * count(LLAMA_3_8B).total)
    assert (saving.total, saving.host) == (plain.total, plain.host)


def test_smaller_reduction_bucket_saves_memory() -> None:
    job, candidate = single_cluster(LLAMA_3_8B, zero=3)
    job = job.model_copy(update={"reduce_bucket_size": 1000})
    small = memory(job, site(), candidate, experts_held=0, cluster=0)
    assert rank_memory(LLAMA_3_8B, zero=3).total - small.total == pytest.approx(4 * (BUCKET - 1000))


def test_cpu_ranks_have_unified_memory() -> None:
    job = Job(model=SMALL, sequence_length=256, batch=16)
    candidate = Candidate(strategy="diloco", batches=(8, 8), pinned=(4, 4))
    result = memory(job, site(2, "cpu"), candidate, experts_held=4, cluster=0)
    assert result.host == 0
    assert result.total > result.states + result.outer_state


@pytest.mark.parametrize(
    ("changes", "field"),
    [
        ({"stages": 3}, "stages"),
        ({"stages": 0}, "stages"),
        ({"stages": 8}, "stages"),
        ({"stages": 2, "zero": 3}, "zero"),
        ({"zero": 4}, "zero"),
        ({"zero": 0, "offload": True}, "offload"),
        ({"micro_batches": 0}, "micro_batches"),
        ({"fragments": 0}, "fragments"),
        ({"codec": "zip"}, "codec"),
        ({"row_codec": "zip"}, "row_codec"),
        ({"batches": (-1, 8)}, "batches"),
        ({"batches": (8,)}, "batches"),
        ({"pinned": (4,)}, "pinned"),
        ({"pinned": (4, -1)}, "pinned"),
        ({"pinned": (4, 5)}, "pinned"),
        ({"replicated": 9}, "replicated"),
    ],
)
def test_invalid_candidates_are_rejected(changes: dict[str, Any], field: str) -> None:
    job = Job(model=SMALL, sequence_length=256, batch=16)
    candidate = replace(Candidate(strategy="diloco", batches=(8, 8), pinned=(4, 4)), **changes)
    with pytest.raises(FieldError, match=f"^{field}: (expected|8 stages exceed|not supported|`3` cannot be)"):
        memory(job, site(), candidate, experts_held=4, cluster=1)


@pytest.mark.parametrize(
    ("changes", "field"),
    [
        ({"experts_held": 9}, "experts_held"),
        ({"experts_held": -1}, "experts_held"),
        ({"cluster": 2}, "batches"),
        ({"cluster": -1}, "batches"),
        ({"rails": 0}, "rails"),
        ({"rails": 9}, "rails"),
    ],
)
def test_invalid_arguments_are_rejected(changes: dict[str, Any], field: str) -> None:
    job = Job(model=SMALL, sequence_length=256, batch=16)
    candidate = Candidate(strategy="diloco", batches=(8, 8), pinned=(4, 4))
    with pytest.raises(FieldError, match=f"^{field}: expected"):
        memory(job, site(), candidate, **{"experts_held": 4, "cluster": 0, **changes})


@pytest.mark.parametrize(("zero", "ranks", "buckets"), [(1, 1, 0), (1, 8, 0), (2, 1, 0), (2, 8, 2)])
def test_only_sharded_gradients_need_a_bucket(zero: int, ranks: int, buckets: int) -> None:
    job, candidate = single_cluster(SMALL, zero=zero)

    def workspace(bucket: int) -> float:
        changed = job.model_copy(update={"dtype": "fp32", "reduce_bucket_size": bucket})
        return memory(changed, site(ranks), candidate, experts_held=8, cluster=0).workspace

    assert workspace(3000) - workspace(1000) == buckets * 4 * 2000
