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


def is_layer_recomputed(level: Level, position: int) -> bool:
    """Return whether a layer is recomputed whole. `position` counts the MoE layers, or the dense layers.

    These layers are evenly spaced, so that each pipeline stage has its part of them.
    """
    fraction = recomputed_fraction(level)
    return math.ceil((position + 1) * fraction) > math.ceil(position * fraction)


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
