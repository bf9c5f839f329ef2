"""The levels of `model.activation_checkpointing`."""

from __future__ import annotations

import math
from typing import Annotated, Any, Final, Literal

from pydantic import PlainValidator, TypeAdapter, ValidationError

SELECTIVE: Final = "selective"

Level = bool | Literal["selective"] | float
"""Off, only the cheap operations, those and a fraction of the whole layers, or all layers."""

LEVELS: tuple[Level, ...] = (False, SELECTIVE, 0.25, 0.5, 0.75, True)
"""The levels that the planner tries, from the fastest to the smallest."""


def recomputed_fraction(level: Level) -> float:
    """Return the fraction of the decoder layers that are recomputed whole."""
    return 0.0 if level == SELECTIVE else float(level)


def count_recomputed(level: Level, layers: int) -> int:
    """Return how many of the first `layers` MoE layers, or dense layers, are recomputed whole."""
    return math.ceil(layers * recomputed_fraction(level))


def is_layer_recomputed(level: Level, position: int) -> bool:
    """Return whether a layer is recomputed whole. `position` counts the MoE layers, or the dense layers.

    These layers are evenly spaced, so that each pipeline stage has its part of them.
    """
    return count_recomputed(level, position + 1) > count_recomputed(level, position)


def saves_more(level: Level, other: Level) -> bool:
    """Return whether `level` recomputes more than `other`."""
    return (bool(level), recomputed_fraction(level)) > (bool(other), recomputed_fraction(other))


def useful_levels(zero_stage: int) -> tuple[Level, ...]:
    """Return the levels to try with a ZeRO stage. ZeRO-3 releases gathered experts only in recomputed layers."""
    return (False, True) if zero_stage == 3 else LEVELS


def describe_level(level: Level) -> str:
    """Name a level that is not off, as in `selective activation checkpointing`."""
    if level == SELECTIVE:
        return "selective activation checkpointing"
    return "activation checkpointing" + ("" if level is True else f" of {level:.0%} of the layers")


def format_level(level: Level) -> str:
    """Return a level as a recipe or an override spells it."""
    return str(level).lower()


def parse_level(value: Any) -> Level:
    """Validate a level. The fractions 0 and 1 become booleans."""
    if value == SELECTIVE:
        return SELECTIVE
    try:
        return TypeAdapter(bool).validate_python(value)
    except ValidationError:
        if isinstance(value, float) and 0 < value < 1:
            return value
    raise ValueError(
        f"expected false, selective, a fraction of the layers such as 0.5, or true, got {value!r}"
    )


ValidLevel = Annotated[Level, PlainValidator(parse_level, json_schema_input_type=Level)]
