"""Tests the compute-time and intra-cluster communication models."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any

import pytest

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.catalogue import models
from moe_fragment.planning.cost_model.all_reduce import FABRIC_LATENCY_S, NCCL_DELAYS
from moe_fragment.planning.cost_model.compute import PASSES, LayerTimes, layer_times, token_s
from moe_fragment.planning.cost_model.local_collectives import LocalTimes, local_collectives
from moe_fragment.planning.cost_model.muon import EXACT_BYTES, orthogonalization_flops
from moe_fragment.planning.cost_model.parameters import (
    attention_flops_per_token,
    count,
    training_flops_per_token,
)
from moe_fragment.planning.fleet import Site
from moe_fragment.planning.job import Job
from moe_fragment.planning.shape import ModelShape
from moe_fragment.schema import FieldError
from moe_fragment.settings.activation_checkpointing import Level

CATALOGUE = models()
MIXTRAL = CATALOGUE["Mixtral-8x7B"].shape
SITE = Site(
    name="here",
    ranks=16,
    accelerator="gpu",
    flops=4e14,
    flops_source="given",
    memory_bytes_per_s=3e12,
    node_bytes_per_s=4e11,
    local_bytes_per_s=5e10,
    local_one_way_s=1e-5,
)


def job(name: str = "Mixtral-8x7B", *, checkpointing: Level = False) -> Job:
    return Job(
        model=name,
        sequence_length=4096,
        batch=64,
        activation_checkpointing=checkpointing,
    )


def whole_s(found: LayerTimes, asked: Job, tokens: float) -> float:
    """Return the forward plus backward time of the whole model."""
    shape = asked.model
    sparse = shape.num_layers - shape.dense_layers
    return found.stage_s(dense=shape.dense_layers, sparse=sparse, rows=tokens * shape.top_k, ends=True)


@pytest.mark.parametrize("name", CATALOGUE)
def test_parts_add_up_to_the_training_flops(name: str) -> None:
    requested = job(name)
    tokens = 8192
    whole = whole_s(layer_times(requested, SITE, tokens=tokens), requested, tokens) * SITE.flops
    assert whole == pytest.approx(tokens * training_flops_per_token(requested.model, 4096), rel=1e-12)


@pytest.mark.parametrize("name", CATALOGUE)
@pytest.mark.parametrize("checkpointing", [False, True])
def test_measured_step_time_is_reproduced(name: str, checkpointing: bool) -> None:
    requested = job(name, checkpointing=checkpointing)
    tokens = 5000.0
    result = layer_times(requested, replace(SITE, step_s_per_token=3e-5), tokens=tokens)
    assert whole_s(result, requested, tokens) == pytest.approx(tokens * 3e-5, rel=1e-12)


def test_forward_dgrad_and_wgrad_costs() -> None:
    result = layer_times(job(), SITE, tokens=4096)
    for matrices in (result.expert_row, result.ends):
        assert matrices.forward_s == matrices.activations_s == matrices.parameters_s > 0
    scores = attention_flops_per_token(MIXTRAL, 4096) / 3 / 32 * 4096 / SITE.flops
    forward, activations, parameters = result.trunk
    assert forward - parameters == pytest.approx(scores)
    assert activations - parameters == pytest.approx(2 * scores)


def test_checkpointing_costs_a_forward_of_the_layers() -> None:
    once, again = (layer_times(job(checkpointing=on), SITE, tokens=1) for on in (False, True))
    layer = {"dense": 0, "sparse": 1, "rows": 2}
    forward = once.trunk.forward_s + 2 * once.expert_row.forward_s
    assert again.stage_s(**layer, ends=True) - once.stage_s(**layer, ends=True) == pytest.approx(forward)


def test_optimizer_is_bound_by_memory() -> None:
    result = layer_times(job(), SITE, tokens=0, updated_parameters=3e9)
    assert result.optimizer_s == pytest.approx(30 * 3e9 / 3e12)
    assert sum(result.trunk) == sum(result.ends) == 0
    unknown = replace(SITE, memory_bytes_per_s=math.inf)
    assert layer_times(job(), unknown, tokens=0, updated_parameters=3e9).optimizer_s == 0


def test_muon_flops_match_the_flop_counter() -> None:
    """For square matrices of width n, orthogonalization costs 30 n FLOPs per parameter."""
    import torch
    from torch.utils.flop_counter import FlopCounterMode

    from moe_fragment.optim.newton_schulz import orthogonalize

    width = 64
    shape = ModelShape(
        hidden_size=width,
        num_layers=1,
        num_heads=1,
        num_kv_heads=1,
        head_dim=width,
        intermediate_size=width,
        vocab_size=1,
    )
    with FlopCounterMode(display=False) as counter:
        orthogonalize(torch.zeros(7, width, width))
    assert orthogonalization_flops(shape) * 7 * width**2 == pytest.approx(counter.get_total_flops(), rel=0.02)
    requested = Job(model=shape, sequence_length=1, batch=1, optimizer="muon")
    more = layer_times(requested, SITE, tokens=0, updated_parameters=3e9).optimizer_s - 30 * 3e9 / 3e12
    assert more == pytest.approx(orthogonalization_flops(shape) * 3e9 / SITE.flops)


def test_muon_quantizes_what_several_clusters_update() -> None:
    shape = MIXTRAL
    with_muon = Job(model=shape, sequence_length=1, batch=2, optimizer="muon")
    pinned = Candidate(strategy="allreduce", batches=(1, 1), pinned=(4, 4))
    replicated = replace(pinned, pinned=(0, 0), replicated=8)

    def optimizer_s(candidate: Candidate, requested: Job = with_muon) -> float:
        return layer_times(requested, SITE, tokens=0, candidate=candidate).optimizer_s

    matrices = count(shape).total - count(shape).embedding - count(shape).head
    whole_s = EXACT_BYTES[False] * matrices / (SITE.ranks * 3e12)
    assert optimizer_s(replicated, with_muon.model_copy(update={"compile": True})) < whole_s / 2
    assert optimizer_s(replicated) == pytest.approx(whole_s)
    assert 0 < optimizer_s(pinned) < 0.05 * whole_s
    assert optimizer_s(replace(replicated, strategy="diloco", every=30)) == 0
    assert optimizer_s(replace(replicated, batches=(2,), pinned=(0,))) == 0
    assert optimizer_s(replicated, job()) == 0


@pytest.mark.parametrize(
    ("changes", "arguments", "field"),
    [
        ({}, {"tokens": -1.0}, "tokens"),
        ({}, {"tokens": math.nan}, "tokens"),
        ({}, {"tokens": math.inf}, "tokens"),
        ({}, {"tokens": 1.0, "updated_parameters": -1.0}, "updated_parameters"),
        ({"flops": 0.0}, {"tokens": 1.0}, "flops"),
        ({"flops": math.nan}, {"tokens": 1.0}, "flops"),
        ({"memory_bytes_per_s": -1.0}, {"tokens": 1.0}, "memory_bytes_per_s"),
        ({"step_s_per_token": 0.0}, {"tokens": 1.0}, "step_s_per_token"),
        ({"step_s_per_token": math.nan}, {"tokens": 1.0}, "step_s_per_token"),
    ],
)
def test_invalid_compute_inputs_are_rejected(
    changes: dict[str, Any], arguments: dict[str, float], field: str
) -> None:
    with pytest.raises(FieldError, match=f"^{field}: expected"):
        layer_times(job(), replace(SITE, **changes), **arguments)


def collectives(where: Site = SITE, **changes: Any) -> LocalTimes:
    candidate = replace(Candidate(strategy="allreduce", batches=(64,), pinned=(8,)), **changes)
    return local_collectives(job(), where, candidate, experts_held=8, cluster=0)


def test_zero_1_reduces_once_and_gathers() -> None:
    result = collectives()
    total = count(MIXTRAL).total
    inside = 2 * 7 / 8 / 4e11
    across = 2 * 1 / 2 / 8 / 5e10
    latency = FABRIC_LATENCY_S + NCCL_DELAYS * 1e-5
    all_reduce_s = 4 * total * (inside + across) + latency
    assert result.reduce_s == pytest.approx(all_reduce_s / 2)
    assert collectives(offload=True).reduce_s == pytest.approx(all_reduce_s)
    assert collectives(replace(SITE, reduces_to_owners=False)).reduce_s == pytest.approx(all_reduce_s)
    assert result.gather_s == pytest.approx((2 * total * (inside + across) + latency) / 2)
    assert result.exposed_share == 1
    assert result.exposed_s(1e9) == pytest.approx(result.reduce_s + result.gather_s)
    assert result.stage_s == result.experts_s == 0


def test_other_zero_stages() -> None:
    one, two, three = (collectives(zero=zero, micro_batches=4) for zero in (1, 2, 3))
    assert two.reduce_s == pytest.approx(4 * one.gather_s)  # half an all-reduce in bf16 per micro-batch
    assert two.gather_s == one.gather_s
    assert three.gather_s == pytest.approx(2 * three.reduce_s)
    assert three.reduce_s > 4 * one.gather_s  # as many bytes per micro-batch, and a latency per layer
    assert collectives(zero=0).reduce_s == pytest.approx(2 * one.gather_s)
    assert collectives(zero=0).gather_s == 0


def test_zero_3_hides_behind_compute_if_there_is_enough() -> None:
    result = collectives(zero=3)
    whole = result.reduce_s + result.gather_s
    assert result.exposed_s(1e9) == pytest.approx(whole / 4)
    assert result.exposed_s(0) == whole
    assert result.exposed_s(whole / 2) == pytest.approx(whole / 2)


def test_a_pipeline_passes_hidden_vectors() -> None:
    result = collectives(stages=2, micro_batches=4)
    tokens = 2 * 4096
    assert result.stage_s == pytest.approx(tokens * 4096 * 2 / 5e10 + 1e-5)
    within = collectives(replace(SITE, ranks=8), stages=2, micro_batches=4)
    assert within.stage_s == pytest.approx(2 * tokens * 4096 * 2 / 4e11)  # as many sequences on fewer ranks
    assert result.reduce_s < collectives().reduce_s


def test_expert_parallelism_replaces_reduction_with_all_to_all() -> None:
    result = collectives(expert_parallel=True)
    tokens = 4 * 4096
    assert result.reduce_s < 0.1 * collectives().reduce_s
    each = 2 / 8 * tokens * 4096 * 2  # two of eight experts; a rank has one
    way = each * (7 / 4e11 + 8 / 5e10)
    assert result.experts_s == pytest.approx(2 * way + 3 * (FABRIC_LATENCY_S / 2 + 1e-5))


def test_single_rank_has_no_communication() -> None:
    lone = collectives(replace(SITE, ranks=1), expert_parallel=True, zero=3)
    assert (lone.reduce_s, lone.gather_s, lone.stage_s, lone.experts_s) == (0, 0, 0, 0)


@pytest.mark.parametrize(
    ("changes", "field"),
    [
        ({"node_bytes_per_s": 0.0}, "node_bytes_per_s"),
        ({"local_bytes_per_s": math.nan}, "local_bytes_per_s"),
        ({"ranks_per_node": 0}, "ranks_per_node"),
    ],
)
def test_invalid_sites_are_rejected(changes: dict[str, Any], field: str) -> None:
    with pytest.raises(FieldError, match=f"^{field}: expected"):
        collectives(replace(SITE, **changes))


@pytest.mark.parametrize("share", [-0.1, 1.1, math.nan])
def test_invalid_exposed_shares_are_rejected(share: float) -> None:
    candidate = Candidate(strategy="allreduce", batches=(64,), pinned=(8,))
    with pytest.raises(FieldError, match=r"^zero3_exposed: expected"):
        local_collectives(job(), SITE, candidate, experts_held=8, cluster=0, zero3_exposed=share)


def test_fetched_weights_reach_all_ranks() -> None:
    """Fetched experts are gathered on every rank without overlap, with or without expert parallelism."""
    ways = {"exchange": "weights", "batches": (32, 32), "zero": 3, "micro_batches": 4}

    def times_for(held: int, **changes: Any) -> LocalTimes:
        candidate = Candidate(strategy="allreduce", pinned=(held, 8 - held), **ways, **changes)
        recomputed = job().model_copy(update={"activation_checkpointing": True})
        return local_collectives(recomputed, SITE, candidate, experts_held=held, cluster=0)

    def whole_s(result: LocalTimes) -> float:
        return result.reduce_s + result.gather_s + result.fetched_s

    everything = times_for(8)
    assert everything.fetched_s == 0
    assert times_for(2).fetched_s > times_for(4).fetched_s > 0.2 * whole_s(everything)
    # Fetched experts are gathered separately, which doubles the latency.
    assert whole_s(times_for(2)) == pytest.approx(whole_s(everything), rel=0.03)
    assert times_for(4).exposed_s(1e3) > times_for(4).fetched_s
    assert times_for(4, exchange_every=10).fetched_s == pytest.approx(times_for(4).fetched_s / 10)
    assert times_for(2, expert_parallel=True).fetched_s == times_for(2).fetched_s


def test_invalid_candidates_are_rejected() -> None:
    for changes, field in (({"zero": 4}, "zero"), ({"stages": 3}, "stages"), ({"pinned": (9,)}, "pinned")):
        with pytest.raises(FieldError, match=f"^{field}: expected"):
            collectives(**changes)


def added_s(level: Level, site: Site) -> float:
    """Return what a level of activation checkpointing adds to a token's time."""
    checkpointed = job(checkpointing=level)
    return token_s(checkpointed, site) - token_s(job(), site)


def test_selective_checkpointing_repeats_only_memory_traffic() -> None:
    assert added_s("selective", SITE) == 0
    site = replace(SITE, vector_bytes_per_s=3e12)
    norms = 32 * 2 * 4 * 4096
    assert added_s("selective", site) == pytest.approx(site.slowdown * PASSES / 3 * norms / 3e12)
    assert added_s(0.25, site) == pytest.approx(
        0.25 * added_s(True, site) + 0.75 * added_s("selective", site)
    )


@pytest.mark.parametrize("level", ["selective", 0.5])
def test_a_measured_step_includes_its_own_level(level: Level) -> None:
    site = replace(SITE, vector_bytes_per_s=3e12, step_s_per_token=1e-3, step_recomputed=level)
    assert token_s(job(checkpointing=level), site) == pytest.approx(1e-3)
    assert token_s(job(), site) < 1e-3 < token_s(job(checkpointing=True), site)
