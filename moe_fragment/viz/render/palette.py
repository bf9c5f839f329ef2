"""The colour palette of all figures and reports. Charts use light-theme colours, which `DARK` maps to dark ones.

Colours within a category are distinguishable with red-green colour blindness, have the 3:1 contrast that WCAG 2.2
requires for graphics, and are not reused by other categories. Continuous values use cividis, which looks similar with
and without colour vision deficiency (Nunez et al., PLoS ONE 13, 2018).
"""

from __future__ import annotations

from moe_fragment.observe import step_time

PAPER = "#ffffff"  # background
INK = "#1f1f1f"  # text and single curves
QUIET = "#555555"  # secondary text
GREY = "#868686"  # unknown or aggregated items
PALE = "#cccccc"  # unselected items
GRID = "#e4e4e4"
SHADE = "#f2f2f2"  # table headers
CHOSEN = "#fff3d6"  # highlighted table row
NOTICE = "#d55e00"
"""Colour of the bar next to an error message, in both themes."""
CELL_TEXT = ("#fafafa", "#000000")
"""Text colours for dark and bright heatmap cells, in both themes."""
SHADED = 0.13
"""Opacity of shaded ranges behind curves."""
OUTLINED = 0.6
"""Opacity of the outline of a shaded range."""
BEHIND_TEXT = 0.85
"""Opacity of the background of a label that may cover a curve."""
SCALE = "cividis"
"""Colour map for continuous values. matplotlib and plotly use the same name."""
_NEUTRALS = {
    PAPER: "#111111",
    INK: "#ececec",
    QUIET: "#b4b4b4",
    GREY: "#a0a0a0",
    PALE: "#4a4a4a",
    GRID: "#363636",
    SHADE: "#262626",
    CHOSEN: "#4a3c16",
}

_CLUSTERS = {
    "#0072b2": "#56b4e9",
    "#c65102": "#f5a04c",
    "#00926b": "#3fd6a5",
    "#631e8a": "#967ff5",
    "#b73095": "#d281a8",
    "#674a12": "#af905b",
    "#4494c8": "#cad7fa",
    "#5d6357": "#eeecdd",
}
_RUNS = {
    "#a758a1": "#cd69c6",
    "#346067": "#46c6cd",
    "#8a6e08": "#f9c718",
    "#2f41ab": "#6d8cfd",
    "#6d2506": "#e28247",
    "#5aa04a": "#9be48b",
    "#8c7bda": "#f1d7f6",
    "#1a4846": "#89a88e",
}
_LINKS = {
    "#855235": "#c79071",
    "#829821": "#c2db6c",
    "#6938a7": "#ac89e8",
    "#c26e89": "#f3afb8",
    "#537abb": "#67d5f5",
    "#1a4268": "#7b8dab",
}
_PARTS = {
    "#b05008": "#b04408",
    "#5c0808": "#f88c08",
    "#808cec": "#8c98f8",
    "#2c508c": "#145cc8",
    "#685cd4": "#c8e0f8",
    "#500850": "#b03874",
    "#08148c": "#4480bc",
    "#47707d": "#8eb9c7",
    "#c08843": "#eac992",
    "#8c232e": "#e05860",
    "#968a80": "#88999c",
}
_CHANNELS = {"#513c96": "#7d80df", "#b37ebf": "#d4b6eb", "#915c08": "#bda929", "#d36757": "#f99f90"}
_EVENTS = {"#ac2536": "#f85360", "#37911f": "#96cf4f", "#888376": "#92a39f"}
_PLANS = {
    "#a21c10": "#eb6553",
    "#849a24": "#d6c83a",
    "#44208c": "#8c5cc8",
    "#4a71b1": "#7fa8ed",
    "#1c8742": "#68ca80",
    "#808f96": "#aa9a9e",
    "#392e27": "#e6e1d3",
}
_USES = {
    "#958f76": "#666971",
    "#868377": "#747474",
    "#787875": "#827f76",
    "#6a6d72": "#908b77",
    "#5d626e": "#9f9775",
    "#4f576d": "#aea371",
    "#3f4c6c": "#beaf6b",
    "#2b416e": "#cebd61",
    "#153770": "#dfca57",
    "#0a2c60": "#eed948",
    "#00224f": "#fee838",
}

KINDS = {
    "clusters": _CLUSTERS,
    "runs": _RUNS,
    "links": _LINKS,
    "parts": _PARTS,
    "channels": _CHANNELS,
    "events": _EVENTS,
    "plans": _PLANS,
}
"""The palette of each category, as a mapping from light-theme to dark-theme colour."""
DARK = {light: dark for colours in (_NEUTRALS, _USES, *KINDS.values()) for light, dark in colours.items()}
"""The dark-theme replacement for every light-theme colour."""

PARTS = dict(zip(step_time.PARTS, _PARTS, strict=True))
"""Colours of the components of the step time breakdown."""
CHANNELS = dict(zip(("dispatch", "combine", "trunk", "heal"), _CHANNELS, strict=True))
"""Colours of the WAN traffic channels."""
FAILURE, RECOVERY, OTHER_EVENT = _EVENTS
"""Colours of failure events, recovery events and all other events."""
PLANS = tuple(_PLANS)
"""Colours of the plan categories in the planner's charts."""
UTILISATION = tuple(_USES)
"""Colours for link utilisation from 0 to 100 %: the part of cividis with enough contrast for thin lines."""
NUM_RUN_COLOURS = len(_RUNS)
"""Number of distinct colours available for runs."""


def cluster(index: int) -> str:
    """Return the colour of the cluster at `index` in the topology. Colours repeat after eight clusters."""
    return _cycle(_CLUSTERS, index)


def run(index: int) -> str:
    """Return the colour of the run or sync method at `index` in a comparison."""
    return _cycle(_RUNS, index)


def link(index: int) -> str:
    """Return the colour of the link at `index` in a chart."""
    return _cycle(_LINKS, index)


def _cycle(colours: dict[str, str], index: int) -> str:
    return tuple(colours)[index % len(colours)]


def tint(colour: str, strength: float) -> str:
    """Return a lighter shade of `colour` for use as a background.

    `strength` ranges from 0 (almost white) to 1 (darkest). Black text is readable at every strength.
    """
    part = 0.15 + 0.45 * strength
    mixed = (round(255 + part * (int(colour[i : i + 2], 16) - 255)) for i in (1, 3, 5))
    return "#" + "".join(f"{value:02x}" for value in mixed)
