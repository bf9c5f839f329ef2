"""Generate the page of compatible options from the table of option rules."""

from __future__ import annotations

from collections.abc import Iterable

from moe_fragment.settings.option_rules import RULES
from moe_fragment.settings.options import ENGINE_OPTIONS, EXCHANGE_MODES, OPTIONS, SYNC_KINDS, Option

HEAD = """# Which options combine

Recipes, the configurations of scripts and the planner follow the same rules. Gradient all-reduce and token dispatch are
the defaults. Options that set the same field are alternatives, and are not listed as conflicts. Limits that depend on
the model, the data or the topology are not covered; `moe-fragment launch --dry-run` checks a complete recipe.

## Options

| Option | Example | Also needs | Cannot be combined with | A script needs `fleet.build` |
|---|---|---|---|---|
"""
RULES_HEAD = """
## Reasons

| Option | Is refused with | Because |
|---|---|---|
"""
_ALTERNATIVES = (EXCHANGE_MODES, SYNC_KINDS)
_REFUSED = {frozenset((first, second)) for rule in RULES for first in rule.refuses for second in rule.given}


def allowed(alternatives: Iterable[Option], *options: Option) -> list[Option]:
    """List the alternatives that no rule refuses together with one of `options`."""
    return [choice for choice in alternatives if not any({choice, option} in _REFUSED for option in options)]


def conflicts(option: Option) -> list[Option]:
    """List the options that a rule refuses with `option`, or that need another exchange mode or kind of sync."""
    return [
        other
        for other in OPTIONS
        if {option, other} in _REFUSED or not all(allowed(group, option, other) for group in _ALTERNATIVES)
    ]


def _labels(options: Iterable[Option], separator: str = ", ") -> str:
    return separator.join(option.label for option in options)


def _option_row(option: Option) -> str:
    needs = "; ".join(
        _labels(allowed(group, option), " or ") for group in _ALTERNATIVES if {group[0], option} in _REFUSED
    )
    needs_build = "yes" if option.in_deepspeed or option.in_model or option in ENGINE_OPTIONS else ""
    return (
        f"| {option.label} | `{option.override}` | {needs} | {_labels(conflicts(option))} | {needs_build} |\n"
    )


def page() -> str:
    """Return the compatibility page as Markdown."""
    rules = [f"| {_labels(rule.refuses)} | {_labels(rule.given)} | {rule.reason} |\n" for rule in RULES]
    return "".join([HEAD, *map(_option_row, OPTIONS), RULES_HEAD, *rules])
