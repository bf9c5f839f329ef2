"""Parses the JSON files of test cases that check the planner against published results.

A file holds a `cases` list. Each case gives the planner's inputs, the expected values and a tolerance. An invalid case
is returned as an `Unreadable` object, so that the other cases can still be evaluated.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from pydantic import Field, ValidationError

from moe_fragment.planning.check.tolerance import Tolerance, parse_tolerance
from moe_fragment.schema import ConfigError, NonNegative, Section, explain, load_json


class Case(Section):
    """A test case that checks the planner's prediction against a published result.

    It holds the planner's inputs, the published values and the allowed error.
    """

    id: str = Field(min_length=1)
    """Unique name. Cases with the `ranking` tolerance are compared if their names match up to the last hyphen."""
    kind: str
    """Selects the formula; a key of `check.run.KINDS`."""
    inputs: dict[str, Any]
    """Arguments of the formula. Field names include their units."""
    expected: dict[str, NonNegative] = Field(min_length=1)
    tolerance: Any
    """The allowed error, such as `5%`, in a format that `parse_tolerance` accepts."""
    source: str = ""
    note: str = ""

    @property
    def allowed(self) -> Tolerance:
        """The allowed difference between predicted and expected values, parsed from the `tolerance` field."""
        return parse_tolerance(self.tolerance)


@dataclass(frozen=True)
class Unreadable:
    """An invalid entry in a JSON file of planner test cases.

    The error is stored instead of raised, so that the file's other test cases can still be evaluated.
    """

    id: str
    """The entry's name, or its position in the list if it has none."""
    kind: str
    """The entry's `kind` field, or an empty string if it is missing."""
    problem: str
    """An error message that names the file, case and field."""
    expected: Mapping[str, float] = field(default_factory=dict)
    tolerance: str = ""


def read_cases(path: str | Path) -> list[Case | Unreadable]:
    """Read the planner's test cases from a JSON file, in file order.

    Each case holds a published result and the `inputs` needed to predict it. The contents of `inputs` are not validated
    here. Null and unknown fields are ignored.

    Raises:
        ConfigError: the file has no list of cases.
    """
    path = Path(path)
    data = load_json(path, parse_float=_number)
    if not isinstance(data, Mapping) or not isinstance(data.get("cases"), list):
        raise ConfigError(
            f"{path}: cases: expected the file to be a JSON object whose 'cases' key holds a list"
        )
    if not data["cases"]:
        raise ConfigError(f"{path}: cases: the list is empty; add at least one entry")
    cases: list[Case | Unreadable] = []
    for index, entry in enumerate(data["cases"]):
        fields = entry if isinstance(entry, Mapping) else {}
        name = fields["id"] if isinstance(fields.get("id"), str) and fields["id"] else f"cases[{index}]"
        where = f"{path}: {name}" if name == f"cases[{index}]" else f"{path}: case {name!r}"
        try:
            case = _read(entry, where)
            if any(case.id == other.id for other in cases):
                raise ConfigError(f"{where}: id: already used by another entry of 'cases'; use a unique id")
            cases.append(case)
        except ConfigError as error:
            cases.append(Unreadable(name, str(fields.get("kind") or ""), str(error)))
    return cases


def _read(entry: Any, where: str) -> Case:
    if isinstance(entry, Mapping):
        entry = {key: entry[key] for key in Case.model_fields if entry.get(key) is not None}
    try:
        case = Case.model_validate(entry)
    except ValidationError as error:
        raise ConfigError(explain(error, where)) from None
    try:
        parse_tolerance(case.tolerance)
    except ValueError as error:
        raise ConfigError(f"{where}: tolerance: {error}") from None
    return case


def _number(text: str) -> int | float:
    """Parse a JSON number, returning an int for integral values such as `4.0` and `1e9`."""
    value = float(text)
    return int(value) if value.is_integer() else value
