"""Plans pay for the host's launches and for accumulating gradients, and choose their interleaving with both."""

from dataclasses import replace

import pytest

from moe_fragment.planning import fleet_of, predict
from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.compute import layer_times
from moe_fragment.planning.cost_model.host import micro_batch_host_s
from moe_fragment.planning.cost_model.memory import memory
from moe_fragment.planning.cost_model.parameters import count
from moe_fragment.planning.design.architecture import Design
from moe_fragment.planning.job import Job
from moe_fragment.planning.search.interleaving import with_best_interleave
from moe_fragment.topology import Topology

SHAPE = replace(Design.of_size(7e9), sparse_step=6).shape
EAGER = Job(model=SHAPE, sequence_length=64, batch=4, activation_checkpointing=False, is_native=True)
COMPILED = EAGER.model_copy(update={"compile": True})
ALONE = Candidate(strategy="allreduce", batches=(4,), pinned=(SHAPE.num_experts,), micro_batches=4)


def h100s(clusters=1, ranks=1, bandwidth="25 Gbit/s", **options):
    sites = [{"name": name, "processes": ranks, "accelerator": "h100"} for name in "ab"[:clusters]]
    links = [{"between": "all", "bandwidth": bandwidth, "rtt": "1 ms"}] if clusters > 1 else []
    return fleet_of(Topology.from_dict({"clusters": sites, "links": links}), dtype="bf16", **options)[0]


def with_sites(fleet, **changes):
    return replace(fleet, sites=tuple(replace(site, **changes) for site in fleet.sites))


@pytest.mark.parametrize("level", [False, True])
def test_tiny_micro_batches_take_as_long_as_the_host(level):
    fleet = with_sites(h100s(), host_slowdown=20.0)
    layout = replace(ALONE, recompute=level)
    host_s = 4 * micro_batch_host_s(EAGER, fleet.sites[0], layout)
    slow = predict(EAGER, fleet, layout)
    free = predict(EAGER, with_sites(fleet, host_slowdown=1e-9), layout)
    assert host_s < slow.step_s < host_s + free.step_s
    assert slow.terms["host"] == pytest.approx(slow.step_s - free.step_s)
    assert slow.compute_utilisation * slow.step_s == pytest.approx(free.compute_utilisation * free.step_s)


def test_large_micro_batches_hide_the_host():
    assert predict(EAGER.model_copy(update={"sequence_length": 16384}), h100s(), ALONE).terms["host"] == 0


@pytest.mark.parametrize("options", [{"tuned": True}, {"mfu": 0.4}])
def test_a_given_speed_includes_the_host(options):
    assert predict(EAGER, h100s(**options), ALONE).terms["host"] == 0


@pytest.mark.parametrize(
    ("job_changes", "changes"),
    [
        ({"is_native": False}, {}),
        ({"has_adapters": True}, {}),
        ({"mean_length": 32}, {}),
        ({}, {"zero": 3}),
        ({}, {"tensor_parallel": 2}),
        ({}, {"offload": True}),
    ],
)
def test_only_blocks_make_a_compiled_host_faster(job_changes, changes):
    site = h100s(ranks=2).sites[0]
    assert micro_batch_host_s(COMPILED, site, ALONE) < 0.7 * micro_batch_host_s(EAGER, site, ALONE)
    compiled_s, eager_s = (
        micro_batch_host_s(job.model_copy(update=job_changes), site, replace(ALONE, **changes))
        for job in (COMPILED, EAGER)
    )
    assert compiled_s == eager_s


def test_accumulation_costs_a_micro_batch_without_tokens():
    site = replace(h100s(ranks=2).sites[0], host_slowdown=0.0)

    def moved_bytes(**changes):
        times = layer_times(
            EAGER, site, tokens=0, candidate=replace(ALONE, **changes), experts_held=SHAPE.num_experts
        )
        seconds = times.stage_s(dense=SHAPE.dense_layers, sparse=len(SHAPE.moe_layers), rows=0, ends=True)
        return seconds * site.memory_bytes_per_s

    assert moved_bytes() == pytest.approx((2 + 4 + 4) * count(SHAPE).total, rel=1e-3)
    assert moved_bytes(expert_parallel=True) < moved_bytes() < moved_bytes(zero=3)
    assert moved_bytes() < moved_bytes(interleave=2)


def test_interleaving_stops_where_the_host_falls_behind():
    job = COMPILED.model_copy(update={"sequence_length": 2048, "batch": 32})
    half = SHAPE.num_experts // 2
    pinned = Candidate(strategy="allreduce", batches=(16, 16), pinned=(half, half))

    def chunks(fleet):
        return with_best_interleave(job, fleet, pinned).interleave

    assert chunks(h100s(2)) > 1
    assert chunks(with_sites(h100s(2), host_slowdown=100.0)) == 1
    assert chunks(h100s(2, bandwidth="100 Tbit/s", streams=100_000)) < chunks(h100s(2))


def test_compiled_runs_keep_their_logits_up_to_a_limit():
    site = h100s().sites[0]

    def added_bytes(length):
        eager, compiled = (
            memory(job, site, ALONE, experts_held=SHAPE.num_experts, cluster=0).logits
            for job in (each.model_copy(update={"sequence_length": length}) for each in (EAGER, COMPILED))
        )
        return compiled - eager

    assert added_bytes(2048) == 2 * 2048 * SHAPE.vocab_size
    assert added_bytes(65536) == 0
