"""Tests predicted dispatch traffic against a real router and recorded runs."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
import torch

from moe_fragment.models import FragmentMoeConfig
from moe_fragment.models.router import FragmentMoeRouter
from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.dispatch_traffic import dispatch_counts, token_bytes
from moe_fragment.planning.job import Job
from moe_fragment.planning.search.loss_penalty import penalty
from moe_fragment.planning.search.result import make_row
from moe_fragment.planning.simulator import predict
from moe_fragment.sweep import Sweep
from moe_fragment.train.preflight.planner_inputs import candidate_of, job_from_recipe
from moe_fragment.viz.data.dispatch import savings
from tests.planning.search.fleets import fleet, site
from tests.train.runs import ROOT

JOB = Job(model="Qwen3-30B-A3B", sequence_length=4096, batch=1024)


@pytest.mark.parametrize("groups", [(1, 1), (4, 1), (4, 2), (8, 2)])
def test_group_limited_routing_matches_the_router(groups: tuple[int, int]) -> None:
    job = JOB.model_copy(update={"groups": groups})
    requested, _ = dispatch_counts(job, Candidate(strategy="allreduce", batches=(1,) * 4, pinned=(32,) * 4))
    config = FragmentMoeConfig(
        num_experts=128, num_experts_per_tok=8, n_group=groups[0], topk_group=groups[1]
    )
    ids_TK = FragmentMoeRouter(config).choose(
        torch.rand(20_000, 128, generator=torch.Generator().manual_seed(0))
    )
    assert requested[1, 0] / job.sequence_length == pytest.approx(
        (ids_TK < 32).any(1).float().mean().item(), rel=0.03
    )


def test_bytes_and_loss_of_the_recorded_runs() -> None:
    recipes: dict[str, Any] = {job.name: job.recipe for job in Sweep.load("travel").jobs}
    for run in savings(ROOT / "notebooks" / "recorded" / "travel").runs:
        if run.means == "locality bias":  # what it saves depends on the router's scores
            continue
        job = job_from_recipe(recipes[run.name])
        candidate = candidate_of(recipes[run.name], job)
        sent = (
            dispatch_counts(job, candidate)[1].sum() * sum(token_bytes(job, candidate)) * job.model.num_layers
        )
        predicted = sent / (candidate.exchange_every * job.tokens_per_step)
        assert predicted == pytest.approx(run.bytes_per_token, rel=0.05), run.name
        if run.means in ("budget", "quantization"):
            assert 100 * penalty(job, candidate).relative == pytest.approx(run.loss.mean, abs=0.3), run.name


@pytest.mark.parametrize("every", [1, 4])
def test_fractional_budget_holds_per_link_at_steady_state(every: int) -> None:
    sites = fleet(*(site(name, ranks=64) for name in "abc")).at(1e9)
    sites = replace(sites, paths={**sites.paths, (2, 0): replace(sites.paths[2, 0], bytes_per_s=2e8)})
    job = JOB.model_copy(update={"batch": 768, "traffic_budget_fraction": 0.4})
    config = Candidate(
        strategy="diloco",
        every=400,
        codec="1-bit",
        batches=(256,) * 3,
        pinned=(43, 42, 43),
        exchange_every=every,
    )
    result = predict(job, sites, config)
    for pair, slower_way in {(0, 1): 1e9, (2, 0): 2e8, (0, 2): 2e8}.items():
        assert result.wan_bytes[pair] / result.step_s == pytest.approx(0.4 * slower_way, rel=0.02)
    if every == 1:
        assert "of dispatches" in make_row(job, sites, config, result).penalty.source
    plenty = sites.at(1e14)
    free = job.model_copy(update={"traffic_budget_fraction": None})
    assert predict(job, plenty, config) == predict(free, plenty, config)
