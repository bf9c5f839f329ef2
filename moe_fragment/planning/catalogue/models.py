"""Public models by name, with experts or dense: their shape, and what their publishers say they hold."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any

from pydantic import BeforeValidator, Field

from moe_fragment.planning.catalogue.rows import read_rows
from moe_fragment.planning.shape import ModelShape, from_transformers
from moe_fragment.schema import Positive, Section


class Published(Section):
    """Counts in billions of parameters, as published; kept for checking, never used to predict."""

    total: Positive
    """All parameters."""
    active: Positive
    """Active per token, in whichever convention the publisher used."""


class PublicModel(Section):
    """A model anyone can name instead of writing its shape."""

    shape: ModelShape
    """What parameters and FLOPs are computed from."""
    published: Published | None = None
    """What its publisher says."""
    source: str = Field(min_length=1)
    """Where shape and counts are from."""
    as_of: str = Field(pattern=r"^\d{4}-\d{2}(-\d{2})?$")
    """When they were collected."""


def models(own: str | Path | None = None) -> dict[str, PublicModel]:
    """The catalogue by name, with the rows of a person's own file added (they win).

    Args:
        own: YAML file with one field, ``models``.

    Raises:
        ConfigError: a file or row that cannot be used; names file, row and field.
    """
    return read_rows(PublicModel, "models", own)


def find_model(rows: Mapping[str, PublicModel], name: str) -> str:
    """The row's name that ``name`` means, whatever its case and with or without its publisher (``Qwen/...``).

    Raises:
        ValueError: no such row.
    """
    names = {row.casefold(): row for row in rows}
    for wanted in (name.casefold(), name.casefold().rpartition("/")[2]):
        if wanted in names:
            return names[wanted]
    raise ValueError(f"expected a model of the catalogue ({', '.join(rows)}), got {name!r}")


def read_shape(value: Any) -> Any:
    """A model's name in the catalogue, a transformers configuration, or a shape, as a shape."""
    if isinstance(value, str):
        known = models()
        return known[find_model(known, value)].shape
    if isinstance(value, Mapping) and {"num_hidden_layers", "model_type"} & set(value):
        return from_transformers(value)
    return value


Shape = Annotated[ModelShape, BeforeValidator(read_shape)]
