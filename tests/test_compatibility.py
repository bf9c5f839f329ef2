"""Recipes, scripts, the planner and the manual agree on which options combine."""

from __future__ import annotations

import copy
import runpy
from itertools import combinations, product
from pathlib import Path

import pytest

from moe_fragment.planning.candidate import Engine
from moe_fragment.planning.simulator import predict
from moe_fragment.planning.simulator.failures import _on_survivors
from moe_fragment.schema import ConfigError, FieldError
from moe_fragment.settings import options
from moe_fragment.settings.files import read_recipe
from moe_fragment.settings.fleet import FleetConfig
from moe_fragment.settings.option_rules import RULES
from moe_fragment.settings.recipe import Recipe
from moe_fragment.settings.spelling import apply_override
from moe_fragment.settings.strategies import STRATEGIES
from moe_fragment.shipped import shipped
from moe_fragment.train.preflight.planner_inputs import candidate_of
from tests.planning.simulator.test_simulator import JOB, candidate, fleet_of

MANUAL = runpy.run_path(str(Path(__file__).parents[1] / "docs" / "compatibility.py"))
RECIPE = read_recipe(shipped("recipe")["demo"], ["topology=two-by-two", "fabric={}"])
SCRIPT = {"name": "run", "topology": RECIPE["topology"], "script": "train.py"}
PLANNED = {
    options.CROSS_CLUSTER_PIPELINE: {
        "strategy": "pipeline",
        "exchange": "local",
        "pinned": (0, 0),
        "replicated": 8,
    },
    **{
        option: {"strategy": name, "every": 2 if STRATEGIES[name].has_local_steps else 1}
        for name, option in options.STRATEGY_OPTIONS.items()
    },
    options.SYNC_CODEC: {"codec": "int8"},
    options.OVERLAPPED_REDUCE: {"overlap_grad_reduce": True},
    options.WEIGHT_GATHERING: {"exchange": "weights"},
    options.FROZEN_REPLICAS: {"exchange": "replicas"},
    options.LOCAL_ROUTING: {"exchange": "local"},
    options.EXCHANGE_INTERVAL: {"exchange_every": 4},
    options.INTERLEAVING: {"interleave": 2},
    options.FORWARD_BACKWARD_OVERLAP: {"overlap_forward_backward": True},
    options.DELAYED_WGRAD: {"delay_wgrad": 4},
    options.EXPERT_PARALLEL: {"expert_parallel": True},
    options.ZERO_2: {"zero": 2},
    options.ZERO_3: {"zero": 3},
    options.OFFLOAD: {"offload": True},
    options.TENSOR_PARALLEL: {"tensor_parallel": 2},
    options.PIPELINE: {"stages": 2},
}
"""How each option that the planner models is written in a `Candidate`."""


def is_valid(*overrides: str, script: bool = False) -> bool:
    data = copy.deepcopy(SCRIPT if script else RECIPE)
    for override in overrides:
        apply_override(data, override)
    try:
        (FleetConfig if script else Recipe).from_dict(data)
    except ConfigError:
        return False
    return True


def is_predicted(fields: dict) -> bool:
    try:
        predict(JOB, fleet_of(ranks=2), candidate(**fields))
    except FieldError:
        return False
    return True


@pytest.mark.parametrize("base", [[], pytest.param([options.FROZEN_REPLICAS], marks=pytest.mark.slow)])
def test_recipes_and_planner_agree_on_all_pairs(base: list[options.Option]) -> None:
    verdicts = set()
    for pair in combinations(PLANNED, 2):
        chosen = [*base, *pair]
        fields = {name: value for option in chosen for name, value in PLANNED[option].items()}
        if len(fields) < sum(len(PLANNED[option]) for option in chosen):
            continue  # The options are values of the same field.
        accepted = is_valid(*(option.override for option in chosen))
        assert is_predicted(fields) == accepted, fields
        verdicts.add(accepted)
    assert verdicts == {False, True}


@pytest.mark.parametrize("pipeline", [options.PIPELINE, options.CROSS_CLUSTER_PIPELINE])
def test_predict_refuses_tensor_parallelism_in_a_pipeline(pipeline: options.Option) -> None:
    with pytest.raises(FieldError, match=f"tensor_parallel: cannot be combined with {pipeline.setting}"):
        predict(JOB, fleet_of(ranks=4), candidate(tensor_parallel=2, **PLANNED[pipeline]))


def test_predict_checks_every_cluster() -> None:
    engines = (Engine(1, False, 1), Engine(3, False, 1))
    with pytest.raises(FieldError, match=r"interleave: .*stage: 3 on cluster c1"):
        predict(JOB, fleet_of(ranks=2), candidate(interleave=2, engines=engines))
    with pytest.raises(FieldError, match="tensor_parallel: expected a divisor of c0's 2 ranks, got 4"):
        predict(JOB, fleet_of(ranks=2), candidate(tensor_parallel=4))


@pytest.mark.parametrize(
    ("topology", "ranks", "sharded"), [("two-by-two", 2, "{alpha: [1, 1]}"), ("two-local", 1, "true")]
)
def test_offload_is_allowed_on_a_cluster_that_does_not_shard_its_experts(
    topology: str, ranks: int, sharded: str
) -> None:
    overrides = [
        f"topology={topology}",
        f"experts.expert_parallel={sharded}",
        "deepspeed.clusters.beta=zero2-offload-fp32",
    ]
    planned = candidate_of(Recipe.load("demo", overrides), JOB)
    assert predict(JOB, fleet_of(ranks=ranks), planned).step_s > 0


@pytest.mark.slow
@pytest.mark.parametrize("script", [False, True])
def test_manual_agrees_with_validation_on_all_pairs(script: bool) -> None:
    conflicts = {option: MANUAL["conflicts"](option) for option in options.OPTIONS}
    exchanges = ([], ["experts.exchange=replicas"])
    strategies = ([], ["sync.strategy=diloco"], ["sync.every=8"])
    for first, second in combinations(options.OPTIONS, 2):
        in_model = first.in_model or second.in_model
        if first.setting == second.setting or (script and in_model):
            continue
        model = ["model={pretrained: base, lora: {}}", "data.tokenizer=base"] if in_model else []
        accepted = any(
            is_valid(*model, *exchange, *strategy, first.override, second.override, script=script)
            for exchange, strategy in product(exchanges, strategies)
        )
        assert accepted == (second not in conflicts[first]), (first.label, second.label)


def test_survivors_of_a_failure_are_checked_with_their_own_engines() -> None:
    planned = candidate(engines=(Engine(1, False, 1, tensor_parallel=2), Engine(1, False, 1)))
    assert predict(JOB, fleet_of(1, ranks=1), _on_survivors(planned, (1,), (1,))).step_s > 0


def test_rules_refer_only_to_listed_options() -> None:
    assert {option for rule in RULES for option in (*rule.refuses, *rule.given)} <= set(options.OPTIONS)


def test_table_reports_conflicts_and_prerequisites() -> None:
    conflicts = {
        option.label: [other.label for other in MANUAL["conflicts"](option)] for option in options.OPTIONS
    }
    assert conflicts["automatic overlap"] == []
    assert conflicts["expert parallelism"] == ["optimizer offload"]
    assert conflicts["tensor parallelism"] == [
        "overlapped all-reduce",
        "pipeline inside a cluster",
        "cross-cluster pipeline",
    ]
    assert {"ZeRO-3", "local routing", "object store"} <= set(conflicts["interleaving"])
    assert "interleaving" in conflicts["frozen replicas"]
    assert not {"DiLoCo", "decoupled DiLoCo", "object store", "ZeRO-3"} & set(conflicts["frozen replicas"])
    assert "DiLoCo" not in conflicts["object store"]
    assert "| `sync.strategy=decoupled` | frozen replicas or local routing |" in MANUAL["page"]()
