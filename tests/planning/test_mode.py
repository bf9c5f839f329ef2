"""The planner's mode agrees with the trainer's, and follows the table of sync strategies."""

from dataclasses import fields, replace
from typing import get_args

import pytest

from moe_fragment.planning import predict, simulate
from moe_fragment.planning.search.result import make_row
from moe_fragment.planning.search.strategies import PLANNED, SEARCH_GRIDS
from moe_fragment.planning.search.variants import strategies
from moe_fragment.settings.experts import ExchangeMode
from moe_fragment.settings.mode import Parallelism
from moe_fragment.settings.recipe import Recipe
from moe_fragment.settings.strategies import STRATEGIES
from moe_fragment.train.preflight.planner_inputs import candidate_of, job_from_recipe
from tests.planning.simulator.test_simulator import JOB, candidate, fleet_of


@pytest.mark.parametrize(
    ("name", "overrides"),
    [("chain", []), *(("demo", [f"experts.exchange={mode}"]) for mode in get_args(ExchangeMode))],
)
def test_planner_and_trainer_agree(name: str, overrides: list[str]) -> None:
    recipe = Recipe.load(name, overrides)
    mode = candidate_of(recipe, job_from_recipe(recipe)).mode
    for field in fields(Parallelism):
        assert getattr(mode, field.name) == getattr(recipe.mode, field.name)


@pytest.mark.parametrize(
    ("strategy", "exchange", "expected"),
    [
        ("pipeline", "local", {"all_reduces_gradients", "steps_in_lockstep"}),
        ("allreduce", "local", {"all_reduces_gradients", "steps_in_lockstep"}),
        ("butterfly", "replicas", {"steps_in_lockstep"}),
        ("diloco", "tokens", {"has_outer_steps", "steps_in_lockstep"}),
        ("diloco", "replicas", {"has_outer_steps", "meets_only_at_outer_steps"}),
        ("decoupled", "local", set()),
    ],
)
def test_consequences(strategy: str, exchange: str, expected: set[str]) -> None:
    mode = candidate(strategy=strategy, exchange=exchange).mode
    names = ("all_reduces_gradients", "has_outer_steps", "steps_in_lockstep", "meets_only_at_outer_steps")
    assert {name for name in names if getattr(mode, name)} == expected


def test_searched_strategies() -> None:
    assert {"allreduce", "butterfly", "local_sgd", "overlapped_local_sgd", "diloco"} <= {*PLANNED}
    assert {"streaming_diloco", "decoupled", "parameter_server", "pipeline"} <= {*PLANNED}
    assert "teleport" not in PLANNED


@pytest.mark.parametrize("name", STRATEGIES)
def test_new_strategy_needs_only_its_traits(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    copy = f"copy_of_{name}"
    monkeypatch.setitem(STRATEGIES, copy, replace(STRATEGIES[name]))
    fleet = fleet_of()
    known = candidate(strategy=name, exchange="local", every=4 if STRATEGIES[name].has_local_steps else 1)
    new = replace(known, strategy=copy)
    rows = [make_row(JOB, fleet, each, predict(JOB, fleet, each)) for each in (known, new)]
    assert rows[0].prediction == rows[1].prediction
    assert rows[0].useful_tokens_per_s == rows[1].useful_tokens_per_s
    assert simulate(JOB, fleet, known, rounds=10) == simulate(JOB, fleet, new, rounds=10)

    assert copy not in {each.strategy for each in strategies(known, 4, 1e4)}
    monkeypatch.setitem(SEARCH_GRIDS, copy, SEARCH_GRIDS["butterfly"])
    assert copy in {each.strategy for each in strategies(known, 4, 1e4)}
