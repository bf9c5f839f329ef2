"""Where tokens are dispatched, plans sum gradients in every step, in the most exact codec that the links carry."""

from dataclasses import replace

import pytest

from moe_fragment.planning import predict
from moe_fragment.planning.cost_model.parameters import count
from moe_fragment.planning.cost_model.wire_bytes import bits_per_parameter
from moe_fragment.planning.design.architecture import Design
from moe_fragment.planning.search.planner import plan
from moe_fragment.planning.search.recommend import Scope, describe_failure, rank_plans
from moe_fragment.settings.sync import SyncConfig
from tests.planning.search.fleets import fleet, job, site

DESIGN = replace(Design.of_size(60e9), sparse_step=6, latent_size=768)
JOB = job(model=DESIGN.shape, batch=1536, tokens=50_000 * 1536 * 2048, dispatch_quantization="int8")
DISPATCH = Scope(placements="dispatch")


def four_sites(gbit_per_s, **changes):
    return fleet(*(site(name, flops=1.7e14, **changes) for name in "abcd"), bytes_per_s=gbit_per_s * 1e9 / 8)


@pytest.fixture(scope="module")
def chosen():
    return rank_plans(JOB, four_sites(10), DISPATCH)[0]


def test_int8_gradients_cost_about_their_transfer(chosen):
    assert (chosen.candidate.strategy, chosen.candidate.requantize) == ("allreduce", True)
    assert bits_per_parameter(chosen.candidate.codec) == 8.25
    transfer_s = 2 * count(JOB.model).trunk * 8.25 / 8 / 4 / 1.25e9
    # The rest is the hosts' copies and TLS, at the speed of one slow core per GPU.
    assert transfer_s < chosen.prediction.terms["sync"] < 1.75 * transfer_s
    uncompressed = predict(JOB, chosen.fleet, replace(chosen.candidate, codec="fp32", requantize=False))
    assert uncompressed.step_s > chosen.prediction.step_s + 2 * transfer_s


def test_fast_links_with_fast_hosts_and_short_runs_get_a_more_exact_codec():
    assert rank_plans(JOB, four_sites(100, host_speed=3.0), DISPATCH)[0].candidate.codec == "bf16"
    short = JOB.model_copy(update={"tokens": 20.0 * JOB.tokens_per_step})
    assert rank_plans(short, four_sites(10), DISPATCH)[0].candidate.codec == "fp32"


@pytest.mark.slow
def test_plan_takes_local_steps_only_on_request(chosen):
    options = {"exchange": ["tokens"], "together": True}
    rows = [row for row in plan(JOB, four_sites(10), **options).rows if row.candidate.always_sends_tokens]
    assert rows[0].candidate.codec == chosen.candidate.codec
    assert not any(row.candidate.has_local_steps for row in rows)
    assert plan(JOB, four_sites(10), strategies=["diloco"], **options).best.candidate.always_sends_tokens


def test_given_sync_is_kept_or_named_as_the_obstacle():
    given = replace(DISPATCH, sync=SyncConfig(strategy="diloco", every=77, codec="int4"))
    assert {row.candidate.every for row in rank_plans(JOB, four_sites(10), given)} == {77}
    once = replace(DISPATCH, sync=SyncConfig(requantize=False))
    assert not any(row.candidate.requantize for row in rank_plans(JOB, four_sites(10), once))
    impossible = replace(DISPATCH, sync=SyncConfig(strategy="decoupled"))
    assert not rank_plans(JOB, four_sites(10), impossible)
    assert "Without these overrides, the model fits" in describe_failure(JOB, four_sites(10), impossible)
