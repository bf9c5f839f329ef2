"""The model catalogue: shapes and published parameter counts of public MoE and dense models."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any

from pydantic import BeforeValidator

from moe_fragment.planning.catalogue.rows import Entry, read_rows
from moe_fragment.planning.shape import ModelShape, from_transformers
from moe_fragment.schema import Positive, Section


class Published(Section):
    """Published parameter counts in billions, used only to validate the computed counts."""

    total: Positive
    active: Positive
    """Active parameters per token, in the publisher's convention."""


class PublicModel(Entry):
    """A model catalogue entry, which users can select by name."""

    shape: ModelShape
    published: Published | None = None


def models(own: str | Path | None = None) -> dict[str, PublicModel]:
    """Load the model catalogue, extended or overridden by the `models` section of the YAML file `own`."""
    return read_rows(PublicModel, "models", own)


def find_model(rows: Mapping[str, PublicModel], name: str) -> str:
    """Resolve a model name to its catalogue key, ignoring case and an `OWNER/` prefix, or raise `ValueError`."""
    names = {row.casefold(): row for row in rows}
    for wanted in (name.casefold(), name.casefold().rpartition("/")[2]):
        if wanted in names:
            return names[wanted]
    raise ValueError(f"expected a model from the catalogue ({', '.join(rows)}), got {name!r}")


def read_shape(value: Any) -> Any:
    """Convert a model name or a transformers config dictionary to a `ModelShape`.

    A name is looked up in the planner's built-in list of models. Any other kind of value is returned unchanged.
    """
    if isinstance(value, str):
        known = models()
        return known[find_model(known, value)].shape
    if isinstance(value, Mapping) and {"num_hidden_layers", "model_type"} & set(value):
        return from_transformers(value)
    return value


Shape = Annotated[ModelShape, BeforeValidator(read_shape)]
