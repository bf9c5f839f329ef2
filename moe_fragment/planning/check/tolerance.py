"""Tolerances that decide whether a prediction of `plan --check` is close enough to the published value."""

from __future__ import annotations

import math
import re
from dataclasses import dataclass
from typing import Protocol

COUNT_TOLERANCE = 1e-3
"""Relative tolerance for exact counts. An interval tolerance such as `[1,2]` covers only a case's first expected value;
the remaining values are counts and use this tolerance."""

_NUMBER = r"[+-]?(?:\d+\.?\d*|\.\d+)(?:[eE][+-]?\d+)?"


class Tolerance(Protocol):
    """Decides whether a prediction is close enough to the expected value."""

    def comparable(self, predicted: float) -> float:
        """Round a planner prediction so that it can be compared with a published result.

        For example, a result that was found by grid search can only be a grid point. The base class does not round.
        """
        return predicted

    def holds(self, predicted: float, expected: float, *, first: bool) -> bool:
        """Return whether `predicted` is close enough to `expected`.

        A test case of `plan --check` can list several expected values, and `first` is True for the first one. Only
        `WithinInterval` uses this flag, because its interval applies to the first value alone.
        """


@dataclass(frozen=True)
class Percentage(Tolerance):
    """A tolerance relative to the expected value, written as `30%`."""

    fraction: float

    def holds(self, predicted: float, expected: float, *, first: bool) -> bool:
        return abs(predicted - expected) <= self.fraction * abs(expected)


@dataclass(frozen=True)
class Absolute(Tolerance):
    """An absolute tolerance in the value's unit, written as `0.005`."""

    difference: float

    def holds(self, predicted: float, expected: float, *, first: bool) -> bool:
        return abs(predicted - expected) <= self.difference


@dataclass(frozen=True)
class WithinInterval(Tolerance):
    """A tolerance that requires a prediction to lie in an interval, written as `[1,2]`.

    If a test of the planner checks several predictions, the interval applies only to the first. The other predictions
    must match their expected values within the relative error `COUNT_TOLERANCE`.
    """

    low: float
    high: float

    def holds(self, predicted: float, expected: float, *, first: bool) -> bool:
        if first:
            return self.low <= predicted <= self.high
        return abs(predicted - expected) <= COUNT_TOLERANCE * abs(expected)


@dataclass(frozen=True)
class Cells(Tolerance):
    """A tolerance for published values that were found by grid search.

    For example, `1 cell of logspace(-1,3,50)` allows a prediction to be off by one point of that grid.
    """

    cells: int
    low_exponent: float
    high_exponent: float
    points: int

    def comparable(self, predicted: float) -> float:
        if predicted <= 0:
            return predicted
        # Bisection can overshoot a grid point by one part in a million.
        index = max(0, math.ceil(self._index(predicted) - 1e-4))
        return self._point(index) if index < self.points else predicted

    def holds(self, predicted: float, expected: float, *, first: bool) -> bool:
        if predicted <= 0 or expected <= 0:
            return False
        return abs(round(self._index(predicted)) - round(self._index(expected))) <= self.cells

    def _index(self, value: float) -> float:
        span = self.high_exponent - self.low_exponent
        return (math.log10(value) - self.low_exponent) / span * (self.points - 1)

    def _point(self, index: int) -> float:
        span = self.high_exponent - self.low_exponent
        return float(10 ** (self.low_exponent + span * index / (self.points - 1)))


@dataclass(frozen=True)
class Ranking(Tolerance):
    """A tolerance that checks only the order of the planner's predictions.

    Test cases form a group if their ids differ only after the last hyphen, such as `run-a` and `run-b`. Within a group,
    the predictions must rank in the same order as the expected values. `check_file` makes this comparison.
    """

    def holds(self, predicted: float, expected: float, *, first: bool) -> bool:
        return True


def parse_tolerance(text: object) -> Tolerance:
    """Parse a tolerance such as `5%`, `0.005`, `[1,2]`, `1 cell of logspace(-1,3,50)` or `ranking`."""
    plain = "".join(str(text).split())
    if plain == "ranking":
        return Ranking()
    if (match := re.fullmatch(rf"({_NUMBER})%", plain)) and float(match[1]) >= 0:
        return Percentage(float(match[1]) / 100)
    if re.fullmatch(_NUMBER, plain) and 0 <= float(plain) < math.inf:
        return Absolute(float(plain))
    if (match := re.fullmatch(rf"\[({_NUMBER}),({_NUMBER})\]", plain)) and float(match[1]) <= float(match[2]):
        return WithinInterval(float(match[1]), float(match[2]))
    grid = re.fullmatch(rf"(\d+)cells?oflogspace\(({_NUMBER}),({_NUMBER}),(\d+)\)", plain)
    if grid and float(grid[2]) < float(grid[3]) and int(grid[4]) > 1:
        return Cells(int(grid[1]), float(grid[2]), float(grid[3]), int(grid[4]))
    raise ValueError(
        "expected a percentage such as '5%', an absolute difference such as '0.005' or an interval "
        f"such as '[1,2]', got {text!r}. To check only the order of the predictions, use 'ranking'. "
        "If the expected value came from a grid search, give that grid: '1 cell of logspace(-1,3,50)' allows "
        "an error of one cell, the gap between adjacent values of numpy.logspace(-1,3,50)"
    )
