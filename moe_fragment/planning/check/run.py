"""Checks the planner's predictions against a file of test cases, each with inputs and expected values."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from pydantic import ValidationError

from moe_fragment.planning.check import kinds, plans, training
from moe_fragment.planning.check.cases import Case, Unreadable, read_cases
from moe_fragment.planning.check.tolerance import Ranking
from moe_fragment.schema import ConfigError, FieldError, explain

KINDS: dict[str, type[kinds.Inputs]] = {
    "all_reduce": kinds.AllReduce,
    "send": kinds.Send,
    "tcp": kinds.Tcp,
    "hierarchical_all_reduce": kinds.HierarchicalAllReduce,
    "dp_sync": kinds.DataParallelSync,
    "utilisation": kinds.Utilisation,
    "outer_utilisation": kinds.OuterUtilisation,
    "throughput": training.Throughput,
    "rate": plans.Rate,
    "plan": plans.WholePlan,
    "training_cost": training.TrainingCost,
    "parameters": kinds.ParameterCount,
    "wire": kinds.Wire,
    "goodput": kinds.Goodput,
    "bubble": kinds.Bubble,
}


@dataclass(frozen=True, kw_only=True)
class Outcome:
    """The result of comparing the planner's predictions with the expected values of one test case."""

    case: Case | Unreadable
    predicted: dict[str, float]
    """Predictions, keyed like the case's expected values. Empty if the case is invalid."""
    passed: bool
    problem: str = ""
    """The error message of an invalid case, or an empty string."""

    @property
    def error(self) -> float | None:
        """The signed relative error of the prediction that is furthest from its expected value.

        None if that error is infinite or there are no predictions.
        """
        errors = [relative_error(value, self.case.expected[name]) for name, value in self.predicted.items()]
        worst = max(errors, key=abs, default=math.inf)
        return worst if math.isfinite(worst) else None


def check_file(path: str | Path) -> list[Outcome]:
    """Check the planner's predictions against a file of test cases, and return one result per case, in order.

    Each case gives inputs and expected values. A wrong prediction fails its case without raising. A malformed case also
    fails, with the reason in `Outcome.problem`, and does not affect the others.

    Raises:
        ConfigError: the file has the wrong format, or none of its cases is valid.
    """
    outcomes: list[Outcome] = []
    for case in read_cases(path):
        values, problem = dict[str, float](), case.problem if isinstance(case, Unreadable) else ""
        if isinstance(case, Case):
            try:
                values = _predict(case, f"{path}: case {case.id!r}")
            except ConfigError as error:
                problem = str(error)
        outcomes.append(Outcome(case=case, predicted=values, passed=False, problem=problem))
    valid = [(o.case, o.predicted) for o in outcomes if isinstance(o.case, Case) and not o.problem]
    if not valid:
        raise ConfigError(outcomes[0].problem)
    passed = {case.id for case, values in valid if _passes(case, values, valid)}
    return [replace(o, passed=not o.problem and o.case.id in passed) for o in outcomes]


def _predict(case: Case, where: str) -> dict[str, float]:
    if case.kind not in KINDS:
        raise ConfigError(f"{where}: kind: expected one of {', '.join(KINDS)}, got {case.kind!r}")
    try:
        given = {name: value for name, value in case.inputs.items() if value is not None}
        formulas = KINDS[case.kind].model_validate(given).predictions()
    except ValidationError as error:
        raise ConfigError(explain(error, where, "inputs")) from None
    values = {}
    for name in case.expected:
        if name not in formulas:
            raise ConfigError(
                f"{where}: expected.{name}: the planner does not predict this quantity for kind '{case.kind}'; "
                f"use one of {', '.join(formulas)}"
            )
        try:
            value = formulas[name]()
        except FieldError as error:
            raise ConfigError(f"{where}: inputs.{error}") from None
        except OverflowError, ZeroDivisionError:
            value = math.inf
        if not math.isfinite(value):
            raise ConfigError(f"{where}: inputs: the numbers are too large or too small to compute {name}")
        values[name] = case.allowed.comparable(value)
    return values


def _passes(case: Case, values: dict[str, float], others: Sequence[tuple[Case, dict[str, float]]]) -> bool:
    if isinstance(case.allowed, Ranking):
        rivals = [
            (other, theirs)
            for other, theirs in others
            if other is not case
            and other.kind == case.kind
            and isinstance(other.allowed, Ranking)
            and _family(other) == _family(case)
        ]
        return all(
            _order(values[name], theirs[name]) == _order(case.expected[name], other.expected[name])
            for other, theirs in rivals
            for name in case.expected
            if name in other.expected and case.expected[name] != other.expected[name]
        )
    first = next(iter(case.expected))
    return all(
        case.allowed.holds(values[name], expected, first=name == first)
        for name, expected in case.expected.items()
    )


def _family(case: Case) -> str:
    return case.id.rpartition("-")[0]


def _order(one: float, other: float) -> int:
    return (one > other) - (one < other)


def relative_error(predicted: float, expected: float) -> float:
    """Return `predicted / expected - 1`. A nonzero prediction of an expected zero gives infinity."""
    if expected == 0:
        return 0.0 if predicted == 0 else math.inf
    return predicted / expected - 1
