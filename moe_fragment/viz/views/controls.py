"""Widget controls that several views share."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import ipywidgets as widgets

ALL_LAYERS = -1
SMOOTHING = (("1 step", 1), ("10 steps", 10), ("100 steps", 100))


def dropdown(label: str, options: Iterable[Any], width: int = 110, **traits: Any) -> widgets.Dropdown:
    """Create a labelled dropdown whose list is about `width` pixels wide."""
    layout = {"width": f"{width + 7 * len(label)}px", "max_width": "100%"}
    style = {"description_width": "initial"}
    return widgets.Dropdown(options=list(options), description=label, layout=layout, style=style, **traits)


def layer_dropdown(names: Iterable[object]) -> widgets.Dropdown:
    """Create a dropdown whose value is an index into the MoE layers, or `ALL_LAYERS` (the default)."""
    return dropdown("layer", [("all", ALL_LAYERS), *((str(name), index) for index, name in enumerate(names))])


def follow_button(*, value: bool = False) -> widgets.ToggleButton:
    """Create the toggle button that turns live updates on and off."""
    return widgets.ToggleButton(
        value, description="follow", icon="refresh", tooltip="update while training", layout={"width": "90px"}
    )
