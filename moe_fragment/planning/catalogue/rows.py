"""Loads the planner's catalogue of accelerators, links and models from built-in and user-supplied YAML files."""

from __future__ import annotations

import functools
from collections.abc import Mapping
from pathlib import Path

from pydantic import Field, ValidationError

from moe_fragment.schema import ConfigError, Section, explain, load_yaml

_HERE = Path(__file__).parent


class Entry(Section):
    """Base class for entries in the planner's catalogue, such as an accelerator's specifications.

    `source` says where the figures come from. `as_of` is their date, such as `2026-11` or `2026-11-30`.
    """

    source: str = Field(min_length=1)
    as_of: str = Field(pattern=r"^\d{4}-\d{2}(-\d{2})?$")
    note: str = ""


def read_rows[Row: Section](row: type[Row], section: str, own: str | Path | None) -> dict[str, Row]:
    """Load one section of the planner's catalogue, such as `accelerators`, as `row` objects keyed by name.

    The built-in entries come from `<section>.yaml`. `own` is an optional user file that adds or replaces entries.

    Raises:
        ConfigError: a file is unreadable or has an invalid entry.
    """
    rows = _shipped(row, section)
    return rows | _read(Path(own), row, section) if own is not None else dict(rows)


@functools.cache
def _shipped[Row: Section](row: type[Row], section: str) -> dict[str, Row]:
    return _read(_HERE / f"{section}.yaml", row, section)


def _read[Row: Section](path: Path, row: type[Row], section: str) -> dict[str, Row]:
    data = load_yaml(path)
    if list(data) != [section]:
        raise ConfigError(
            f"{path}: expected '{section}' as the only top-level key, got {', '.join(map(str, data))}"
        )
    if not isinstance(data[section], Mapping):
        raise ConfigError(f"{path}: {section}: expected a mapping from each entry's name to its fields")
    rows = {}
    for name, fields in data[section].items():
        try:
            rows[str(name)] = row.model_validate(fields)
        except ValidationError as error:
            raise ConfigError(explain(error, str(path), f"{section}.{name}")) from None
    return rows
