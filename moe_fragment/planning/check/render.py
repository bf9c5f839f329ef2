"""Formats the results of `plan --check` as tables or JSON."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from typing import Any

from rich import box
from rich.console import Console
from rich.markup import escape
from rich.table import Table

from moe_fragment.planning.check.run import Outcome, relative_error


def as_json(outcomes: Sequence[Outcome]) -> dict[str, Any]:
    """Return the results of `plan --check` as a JSON object.

    Each test case compares the planner's predictions with expected values. The object has three keys:

    * `cases`: a list with the result of each test case.
    * `kinds`: the `passed` and `total` counts for each kind of prediction.
    * `problems`: error messages, by ID, of the test cases that could not be evaluated. These have no predictions.
    """
    return {
        "cases": [
            {
                "id": outcome.case.id,
                "kind": outcome.case.kind,
                "predicted": outcome.predicted,
                "expected": dict(outcome.case.expected),
                "error": outcome.error,
                "passed": outcome.passed,
            }
            for outcome in outcomes
        ],
        "kinds": {
            kind: {"passed": passed, "total": total} for kind, (passed, total) in by_kind(outcomes).items()
        },
        "problems": {outcome.case.id: outcome.problem for outcome in outcomes if outcome.problem},
    }


def by_kind(outcomes: Sequence[Outcome]) -> dict[str, tuple[int, int]]:
    """Return the (passed, total) counts of `plan --check` test cases for each kind of prediction, such as goodput.

    The kinds keep the order in which they first appear in `outcomes`.
    """
    total = Counter(outcome.case.kind for outcome in outcomes)
    passed = Counter(outcome.case.kind for outcome in outcomes if outcome.passed)
    return {kind: (passed[kind], number) for kind, number in total.items()}


def print_check(outcomes: Sequence[Outcome], console: Console | None = None) -> None:
    """Print the results of `plan --check`, which tests the planner's predictions against published values.

    Each kind of prediction gets a table. The pass counts follow, and then the errors of any invalid test cases.
    """
    console = console or Console(emoji=False)
    kinds = by_kind(outcomes)
    for kind in kinds:
        _print_kind([entry for entry in outcomes if entry.case.kind == kind and not entry.problem], console)
    summary = Table(title="By kind")
    summary.add_column("kind")
    summary.add_column("passed", justify="right")
    for kind, (passed, total) in kinds.items():
        summary.add_row(escape(kind), f"{passed} of {total}")
    summary.add_section()
    summary.add_row("all", f"{sum(outcome.passed for outcome in outcomes)} of {len(outcomes)}")
    console.print(summary)
    by_problem: dict[str, list[Outcome]] = {}
    for outcome in outcomes:
        if outcome.problem:
            by_problem.setdefault(outcome.problem.replace(f"case {outcome.case.id!r}", ""), []).append(
                outcome
            )
    for first, *others in by_problem.values():
        more = f" (and {len(others)} similar, up to {others[-1].case.id!r})" if others else ""
        console.print(f"[bold red]Not evaluated[/]: {escape(first.problem + more)}")


def _print_kind(outcomes: Sequence[Outcome], console: Console) -> None:
    """Print a table of predicted and published values for one kind of prediction, such as goodput.

    If all rows predict the same quantity, its name appears only in the title. The same goes for a shared tolerance.
    """
    if not outcomes:
        return
    names = {name for outcome in outcomes for name in outcome.predicted}
    tolerances = {str(outcome.case.tolerance) for outcome in outcomes}
    title = outcomes[0].case.kind + (f": {min(names)}" if len(names) == 1 else "")
    title += f", tolerance {min(tolerances)}" if len(tolerances) == 1 else ""
    table = Table(box=box.SIMPLE_HEAD, show_edge=False, pad_edge=False, collapse_padding=True)
    table.add_column("case", overflow="fold")
    for heading in ("predicted", "published", "error", *(["tolerance"] if len(tolerances) > 1 else []), ""):
        table.add_column(heading, justify="right", no_wrap=heading != "tolerance", overflow="fold")
    for outcome in outcomes:
        case = outcome.case
        for name, value in outcome.predicted.items():
            error = relative_error(value, case.expected[name])
            table.add_row(
                escape(case.id if len(names) == 1 else f"{case.id} {name}"),
                _number(value),
                _number(case.expected[name]),
                f"{error:+.1%}" if math.isfinite(error) else "-",
                *([escape(str(case.tolerance))] if len(tolerances) > 1 else []),
                "pass" if outcome.passed else "[bold red]fail[/]",
            )
    console.print(f"[bold]{escape(title)}[/]", table, "", sep="\n")


def _number(value: float) -> str:
    return f"{value:,.0f}" if 1e3 <= value < 1e6 else f"{value:.4g}"
