"""A check as a table for people, and as one JSON object for programs."""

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
    """``{"cases": [...], "kinds": {KIND: {"passed", "total"}}, "problems": {ID: SENTENCE}}``.

    ``predicted`` and ``expected`` of a case map the same names to numbers, ``error`` is the relative error of the
    value furthest off (None if zero was expected and missed). A case that could not be evaluated has predicted nothing
    and is among the problems.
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
    """How many cases passed, of how many, for each kind in the order of the file."""
    total = Counter(outcome.case.kind for outcome in outcomes)
    passed = Counter(outcome.case.kind for outcome in outcomes if outcome.passed)
    return {kind: (passed[kind], number) for kind, number in total.items()}


def print_check(outcomes: Sequence[Outcome], console: Console | None = None) -> None:
    """Print a line per value, by kind; then how many of each kind passed, then why any could not be evaluated."""
    console = console or Console(emoji=False)
    kinds = by_kind(outcomes)
    for kind in kinds:
        _print_kind([each for each in outcomes if each.case.kind == kind and not each.problem], console)
    summary = Table(title="By kind")
    summary.add_column("kind")
    summary.add_column("passed", justify="right")
    for kind, (passed, total) in kinds.items():
        summary.add_row(escape(kind), f"{passed} of {total}")
    summary.add_section()
    summary.add_row("all", f"{sum(outcome.passed for outcome in outcomes)} of {len(outcomes)}")
    console.print(summary)
    alike: dict[str, list[Outcome]] = {}
    for outcome in outcomes:
        if outcome.problem:
            alike.setdefault(outcome.problem.replace(f"case {outcome.case.id!r}", ""), []).append(outcome)
    for first, *others in alike.values():
        more = f" (and {len(others)} more alike, up to {others[-1].case.id!r})" if others else ""
        console.print(f"[bold red]Not evaluated[/]: {escape(first.problem + more)}")


def _print_kind(outcomes: Sequence[Outcome], console: Console) -> None:
    """Cases of one kind. What they all share, the value's name or the tolerance, stands in the title."""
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
