"""Words of plotly that all kinds of figures share."""

from __future__ import annotations

import html
from typing import Any

import numpy as np
from plotly.colors import get_colorscale

from moe_fragment.viz.charts import Floats
from moe_fragment.viz.render import palette

SCALE = get_colorscale(palette.SCALE)
"""The scale of amounts, which plotly.js does not know by its name."""
Spec = dict[str, Any]
"""`data` (a list of traces) and `layout`, as plotly takes them; or a part of one."""


def nothing(layout: Spec, text: str) -> None:
    """Say a sentence in the middle of a figure that has nothing to show, and no axes."""
    for side in ("xaxis", "yaxis"):
        layout[side] = {**layout.get(side, {}), "visible": False}
    where = {"xref": "paper", "yref": "paper", "x": 0.5, "y": 0.5, "showarrow": False}
    layout["annotations"] = [{**where, "text": text, "font": {"size": 13, "color": palette.QUIET}}]


def plain(values: Floats) -> list[Any]:
    """A matrix as lists; None where a value is not a number, which JSON cannot say."""
    return np.where(np.isfinite(values), values, None).tolist()  # type: ignore[call-overload]


def literal(text: str) -> str:
    """Text that plotly, which reads some HTML in all it writes, shows as it is."""
    return html.escape(text, quote=False)


def faint(colour: str, alpha: float = 0.4) -> str:
    """A colour through which others can be seen."""
    return f"{colour}{round(255 * alpha):02x}"
