"""The planner's loss estimates for fine-tuning rest on the recorded runs, and claim nothing beyond them."""

import itertools
import re
from dataclasses import replace

import pytest

from benchmarks.sites.screen import RECORDED
from docs.fleets import lora_job
from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.search.advice import summarize
from moe_fragment.planning.search.fine_tuning import learning_rate_factor
from moe_fragment.planning.search.loss_penalty import penalty
from moe_fragment.planning.search.ranking_table import cells
from moe_fragment.planning.search.recommend import Scope, is_exact, rank_plans, recommend
from moe_fragment.planning.search.screen import Screen
from moe_fragment.planning.search.variants import search_grids
from moe_fragment.planning.simulator import predict
from moe_fragment.planning.sites import HOST_SPEED
from moe_fragment.viz.data.sites import read_site_results
from tests.planning.search.fleets import fleet, site
from tests.planning.search.fleets import job as new_model
from tests.planning.test_frozen_replicas import PAIR, frozen_experts

SLOW_LINK = Candidate(
    strategy="local_sgd",
    every=10,
    codec="sign",
    batches=(32, 32),
    pinned=(0, 0),
    replicated=64,
    exchange="local",
)
REPLICAS = replace(SLOW_LINK, codec="fp32", pinned=(32, 32), replicated=0, exchange="replicas")
GRADIENTS = replace(
    SLOW_LINK, strategy="allreduce", every=1, codec="int4", error_feedback=True, requantize=True
)
OVERLAPPED = replace(GRADIENTS, strategy="overlapped_local_sgd")
SCREENED = {
    "int8-gradients-requantized": replace(GRADIENTS, codec="int8"),
    "int4-gradients-requantized": GRADIENTS,
    "int4-1-overlapped": OVERLAPPED,
    "sign-10": SLOW_LINK,
}


@pytest.fixture(scope="module")
def lora():
    return lora_job("DeepSeek-V2-Lite")


def lasting(job, steps, **fields):
    job = job.model_copy(update=fields)
    return job.model_copy(update={"tokens": steps and steps * job.tokens_per_step})


def on_clusters(candidate, clusters):
    return replace(candidate, batches=(8,) * clusters, pinned=(0,) * clusters)


def equal_fleet(clusters, **path):
    return fleet(*(site(f"c{index}", host_speed=HOST_SPEED) for index in range(clusters)), **path)


@pytest.mark.parametrize(("method", "sites"), [*itertools.product(SCREENED, [2, 4, 8])])
def test_stated_change_is_that_of_five_paired_seeds(lora, method, sites):
    results = read_site_results(RECORDED)
    recorded = results[method][sites]
    change = recorded.loss_change
    low, high = penalty(lasting(lora, 100), on_clusters(SCREENED[method], sites)).interval
    assert recorded.seeds >= 5
    assert [100 * low, 100 * high] == pytest.approx(
        [change.mean - change.margin, change.mean + change.margin], abs=0.15
    )


@pytest.mark.parametrize("sites", [2, 4, 8])
def test_learning_rate_grows_as_in_the_screening(lora, sites):
    results = read_site_results(RECORDED)
    tuned = (
        results["int4-1-overlapped"][sites].learning_rate
        / results["int4-gradients-requantized"][2].learning_rate
    )
    assert learning_rate_factor(lora, on_clusters(OVERLAPPED, sites)) == pytest.approx(tuned, rel=0.02)
    assert learning_rate_factor(lora, on_clusters(GRADIENTS, sites)) == 1
    assert learning_rate_factor(lora, replace(on_clusters(SLOW_LINK, sites), strategy="diloco")) == 1


def test_small_cluster_adds_little_to_the_penalty(lora):
    uneven = replace(SLOW_LINK, batches=(63, 1))
    assert 0 < penalty(lora, uneven).relative < 0.1 * penalty(lora, SLOW_LINK).relative


def test_penalty_grows_with_the_delay_of_updates(lora):
    modes = [GRADIENTS, OVERLAPPED, replace(OVERLAPPED, every=3), SLOW_LINK, replace(SLOW_LINK, every=30)]
    penalties = [penalty(lora, on_clusters(mode, 8)).relative for mode in modes]
    assert penalties == sorted(set(penalties))


@pytest.mark.parametrize(
    ("fields", "changes", "reason"),
    [
        ({"dpo": "lora"}, {}, "for DPO"),
        ({"optimizer": "muon"}, {}, "with muon"),
        ({}, {"batches": (8,) * 12, "pinned": (0,) * 12}, "on 12 clusters"),
        ({}, {"every": 15}, "with 15 steps between syncs"),
        ({}, {"codec": "0.3-bit"}, "with this codec"),
        ({}, {"every": 2}, "with this codec"),
        ({}, {"codec": "int4"}, "without error feedback"),
        ({}, {"strategy": "allreduce", "every": 1}, "with this codec"),
        ({}, {"strategy": "parameter_server"}, "for this mode of fine-tuning"),
        ({}, {"pinned": (32, 32), "replicated": 0, "exchange": "replicas"}, "with frozen replicas"),
    ],
)
def test_no_figure_is_stated_outside_the_evidence(lora, fields, changes, reason):
    result = penalty(lasting(lora, 100, **fields), replace(SLOW_LINK, **changes))
    assert result.describe() == f"not measured {reason}"
    assert result.interval is None


@pytest.mark.parametrize(
    ("make_job", "reason"),
    [(new_model, "full fine-tuning"), (frozen_experts, "this choice of trainable weights")],
)
def test_results_on_adapters_are_not_applied_to_full_weights(make_job, reason):
    job = lasting(make_job(is_pretrained=True), 30)
    assert penalty(job, SLOW_LINK).describe() == f"not measured for {reason}"
    grids = search_grids(job, SLOW_LINK)
    assert "sign" not in grids["local_sgd"].codecs
    assert "int4" not in grids["allreduce"].codecs
    assert "overlapped_local_sgd" not in grids


def test_scaling_laws_are_quoted_only_for_long_runs_from_scratch():
    diloco = replace(SLOW_LINK, strategy="diloco", codec="fp32", every=100)
    assert penalty(lasting(new_model(), 50_000), diloco).describe().endswith("% higher")
    assert penalty(lasting(new_model(), 900), diloco).source.startswith("9 outer steps")
    continued = lasting(new_model(), 50_000, is_pretrained=True)
    assert penalty(continued, diloco).not_measured == "for continued pre-training"


@pytest.mark.parametrize("steps", [30, 100, 1000, None])
def test_outer_momentum_ranks_below_averaging(lora, steps):
    job = lasting(lora, steps)
    momentum = penalty(job, replace(SLOW_LINK, strategy="diloco"))
    assert momentum.tokens_factor > 1.1 * penalty(job, SLOW_LINK).tokens_factor


@pytest.mark.parametrize("steps", [30, 100, 1000, None])
def test_local_steps_do_not_lower_the_penalty_of_frozen_replicas(lora, steps):
    job = lasting(lora, steps)
    gradients = replace(REPLICAS, strategy="allreduce", every=1)
    assert 1 < penalty(job, gradients).tokens_factor <= penalty(job, REPLICAS).tokens_factor


def test_most_exact_mode_that_the_link_hides_is_recommended(lora):
    job = lasting(lora, 5000, batch=2048)
    rates = [1e10, 1e8, 5e7, 3e7, 2e7, 1e7, 3e6, 1e6]
    scope = Scope(placements="replicated")
    rows = [rank_plans(job, equal_fleet(4, bytes_per_s=rate), scope)[0] for rate in rates]
    names = list(dict.fromkeys(row.name for row in rows))
    assert is_exact(rows[0].candidate)
    ladder = ["synchronous int8", "synchronous int4", "overlapped local SGD int4", "local SGD H=10 sign"]
    assert [name for name in names if name in ladder] == ladder
    penalties = [row.penalty.relative for row in rows]
    assert penalties == sorted(penalties)
    for row in rows:
        assert is_exact(row.candidate) == (not row.penalty.describe())


def test_measured_mode_is_described_by_one_figure(lora):
    best = recommend(lasting(lora, 50), PAIR.at(1e6)).rows[0]
    assert (best.name, best.placement) == ("local SGD H=10 sign", "all replicated")
    assert re.search(r"loss about \d+% higher, judging by LoRA fine-tunes", summarize(best))
    assert re.fullmatch(r"~\d+%", cells(best)["loss"])


@pytest.mark.parametrize("bytes_per_s", [1e7, 1e8, 1e10])
@pytest.mark.parametrize("mode", [GRADIENTS, OVERLAPPED, replace(OVERLAPPED, every=3)])
def test_screen_agrees_with_the_simulator(lora, mode, bytes_per_s):
    links = equal_fleet(4, bytes_per_s=bytes_per_s)
    candidate = on_clusters(mode, 4)
    simulated_s = predict(lora, links, candidate).step_s
    assert Screen(lora, links, candidate).step_s(candidate) == pytest.approx(simulated_s, rel=0.05)


def test_larger_batch_does_not_shorten_a_run_of_fixed_steps(lora):
    job = lasting(lora, 50, batch=3)
    best = recommend(job, PAIR.at(1e6), fixed_steps=True).rows[0]
    assert best.job.batch > job.batch
    assert best.job.steps == 50
    assert best.candidate.every == 10
