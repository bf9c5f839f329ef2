"""Helpers for building plotly figure specifications."""

from __future__ import annotations

import html
from typing import Any

import numpy as np
from plotly.colors import get_colorscale

from moe_fragment.viz.charts import Floats
from moe_fragment.viz.render import palette

SCALE = get_colorscale(palette.SCALE)
"""The continuous colour map as explicit stops, because plotly.js does not recognize its name."""
Spec = dict[str, Any]
"""A plotly figure specification (`data` and `layout`), or a part of one."""


def show_placeholder(layout: Spec, text: str) -> None:
    """Hide the axes of an empty figure and show `text` in its centre."""
    for side in ("xaxis", "yaxis"):
        layout[side] = {**layout.get(side, {}), "visible": False}
    where = {"xref": "paper", "yref": "paper", "x": 0.5, "y": 0.5, "showarrow": False}
    layout["annotations"] = [{**where, "text": text, "font": {"size": 13, "color": palette.QUIET}}]


def to_lists(values: Floats) -> list[Any]:
    """Convert an array to nested lists for JSON, replacing non-finite values with None."""
    return np.where(np.isfinite(values), values, None).tolist()  # type: ignore[call-overload]


def escape(text: str) -> str:
    """Escape text so that plotly does not interpret it as HTML."""
    return html.escape(text, quote=False)


def with_alpha(colour: str, alpha: float = 0.4) -> str:
    """Add an alpha channel to a hex colour."""
    return f"{colour}{round(255 * alpha):02x}"
