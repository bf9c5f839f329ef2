"""Evaluate a case file: predict every expected value by the formula of its kind, and compare."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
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
    """One case, evaluated or found to be none."""

    case: Case | Unreadable
    """What was asked."""
    predicted: dict[str, float]
    """Predictions under the names of the case's expected values; empty if there is a problem."""
    passed: bool
    """Whether all of them are within the tolerance."""
    problem: str = ""
    """Why the case cannot be evaluated, in a sentence that names file, case and field; empty if it can."""

    @property
    def error(self) -> float | None:
        """Predicted over expected, less one, of the value furthest off; None if zero was expected and missed, or
        nothing predicted."""
        errors = [relative_error(value, self.case.expected[name]) for name, value in self.predicted.items()]
        worst = max(errors, key=abs, default=math.inf)
        return worst if math.isfinite(worst) else None


def check_file(path: str | Path) -> list[Outcome]:
    """Evaluate every case of a case file, in its order.

    A case with an unknown kind, a missing or unknown field, a wrong type or a number that makes no sense has a
    ``problem`` and does not pass; the others are evaluated all the same.

    Raises:
        ConfigError: a file that is no case file, or without a single case that can be evaluated; one sentence that
            names the file and what is wrong first. A prediction that misses is no error.
    """
    predicted: list[tuple[Case, dict[str, float]]] = []
    problems: dict[str, str] = {}
    found = read_cases(path)
    for case in found:
        if isinstance(case, Unreadable):
            continue
        try:
            predicted.append((case, _predict(case, f"{path}: case {case.id!r}")))
        except ConfigError as error:
            problems[case.id] = str(error)
    values = {case.id: each for case, each in predicted}
    outcomes = [
        Outcome(case=case, predicted=values[case.id], passed=_passes(case, values[case.id], predicted))
        if isinstance(case, Case) and case.id in values
        else Outcome(
            case=case,
            predicted={},
            passed=False,
            problem=case.problem if isinstance(case, Unreadable) else problems[case.id],
        )
        for case in found
    ]
    if not predicted:
        raise ConfigError(outcomes[0].problem)
    return outcomes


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
                f"{where}: expected.{name}: unknown for kind '{case.kind}', expected one of {', '.join(formulas)}"
            )
        try:
            value = formulas[name]()
        except FieldError as error:
            raise ConfigError(f"{where}: inputs.{error}") from None
        except (OverflowError, ZeroDivisionError):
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
    """Predicted over expected, less one; infinite if zero was expected and missed."""
    if expected == 0:
        return 0.0 if predicted == 0 else math.inf
    return predicted / expected - 1
