"""Tests the predicted response to a lost cluster, and its effect on goodput."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from moe_fragment.fabric.membership import backup_partners
from moe_fragment.planning import Absence, predict, replay
from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.availability import elastic_goodput
from moe_fragment.planning.cost_model.cluster_loss import ALLOCATABLE_SHARE, cluster_loss
from tests.planning.search.fleets import fleet, job, site
from tests.planning.test_frozen_replicas import EXPERT, INT8, frozen_experts

THREE = fleet(*(site(name, ranks=2) for name in "abc"), bytes_per_s=1e15, one_way_s=0.0)
PINNED = Candidate(strategy="allreduce", batches=(8, 8, 8), pinned=(4, 8, 4))


@pytest.mark.parametrize(
    ("settings", "response", "sources", "per_rank"),
    [
        ({}, "replicas", ("backup",), {"a": 4}),
        ({"is_pretrained": True}, "replicas", ("backup",), {"a": 4}),
        ({"expert_source": "checkpoint"}, "replicas", ("checkpoint",), {"a": 2, "c": 2}),
        ({"expert_source": "none", "is_pretrained": True}, "replicas", ("pretrained",), {"a": 2, "c": 2}),
        ({"expert_source": "none"}, "wait", (), {}),
        ({"on_cluster_loss": "wait"}, "wait", (), {}),
        ({"on_cluster_loss": "mask"}, "mask", (), {}),
        ({"min_clusters": 3}, "stop", (), {}),
    ],
)
def test_response_source_and_memory(
    settings: dict[str, Any], response: str, sources: tuple[str, ...], per_rank: dict[str, int]
) -> None:
    loss = cluster_loss(job(**settings), THREE, PINNED, 1)
    assert (loss.response, loss.sources) == (response, sources)
    assert loss.replica_bytes == {name: experts * EXPERT * INT8 for name, experts in per_rank.items()}


def test_frozen_experts_come_from_the_base_model() -> None:
    assert cluster_loss(frozen_experts(is_pretrained=True), THREE, PINNED, 1).sources == ("pretrained",)


@pytest.mark.parametrize("clusters", range(2, 6))
def test_the_backup_is_where_training_puts_it(clusters: int) -> None:
    sites = fleet(*(site(str(index)) for index in range(clusters)))
    candidate = replace(PINNED, batches=(8,) * clusters, pinned=(1,) * clusters, replicated=16 - clusters)
    for lost in range(clusters):
        (server,) = cluster_loss(job(), sites, candidate, lost).replica_bytes
        assert int(server) == backup_partners(lost, range(clusters))[0]


def test_a_full_partner_waits_unless_another_format_or_source_fits() -> None:
    memory = predict(job(), THREE, PINNED).memory
    partner = site("a", ranks=2, memory_bytes=(memory[0].total + 4 * EXPERT) / ALLOCATABLE_SHARE)
    tight = replace(THREE, sites=(partner, *THREE.sites[1:]))
    loss = cluster_loss(job(), tight, PINNED, 1, memory)
    assert loss.response == "wait"
    assert "(104 MB per rank) do not fit on a" in loss.description
    assert "int4" in loss.fix
    assert cluster_loss(job(replica_quantization="int4"), tight, PINNED, 1, memory).sources == ("backup",)
    assert cluster_loss(job(is_pretrained=True), tight, PINNED, 1, memory).sources == ("backup", "pretrained")


@pytest.mark.parametrize(("policy", "goodput"), [("replicas", 5 / 6), ("wait", 1 / 2), ("mask", 1 / 2)])
def test_waiting_and_masked_steps_are_not_goodput(policy: str, goodput: float) -> None:
    """One of three clusters is down half of the time."""
    unreliable = site("b", ranks=2, interruptions_per_hour=1.0, recovery_s=3600.0)
    # With slower hosts, two clusters would sync faster than three.
    fast = [replace(each, host_speed=1e3) for each in (THREE.sites[0], unreliable, THREE.sites[2])]
    sites = replace(THREE, sites=tuple(fast))
    run = job(on_cluster_loss=policy)
    candidate = replace(PINNED, batches=(800,) * 3, pinned=(5, 6, 5), micro_batches=20)
    assert elastic_goodput(sites, candidate, 1.0, run) == pytest.approx(goodput, abs=0.01)
    outages = [Absence(site=1, from_s=1000, until_s=2800), Absence(site=1, from_s=5400, until_s=1e9)]
    result = replay(run, sites, candidate, outages, seconds=7200)
    assert result.seconds == pytest.approx(7200, abs=2)
    assert result.goodput == pytest.approx(goodput, abs=0.03)
