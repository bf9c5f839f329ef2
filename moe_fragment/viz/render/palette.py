"""All colours of figures and pages: each kind of thing has its own, and each colour a twin for dark themes.

Within a kind, people who cannot tell red from green can tell the colours apart. All stand out of the paper at 3 : 1 or
more, as WCAG 2.2 asks of graphics, and no colour means two things. Amounts are drawn in matplotlib's cividis, which
looks alike to readers with and without colour vision deficiency (Nunez et al., PLoS ONE 13, 2018).

Charts say the colours of the light theme. Whoever draws in a dark one looks up each in `DARK`.
"""

from __future__ import annotations

PAPER, INK, QUIET, GREY, PALE, GRID, SHADE, CHOSEN = (
    "#ffffff",
    "#1f1f1f",
    "#555555",
    "#868686",
    "#cccccc",
    "#e4e4e4",
    "#f2f2f2",
    "#fff3d6",
)
"""Ground, words and single curves, words of less weight, what is not known or stands for all the others, what was
not chosen, lines behind curves, heads of tables, and the row of a table that stands out."""
NOTICE = "#d55e00"
"""Colour of the bar beside a sentence on what went wrong; the same in both themes."""
WRITTEN = ("#fafafa", "#000000")
"""Colours of numbers on the dark and on the bright end of the scale of amounts; the same in both themes."""
SHADED = 0.13
"""How much of a colour is in the ground behind curves."""
SCALE = "cividis"
"""Scale of amounts, known to matplotlib and plotly under the same name."""
_GROUNDS = {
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
_PARTS = {"#47707d": "#8eb9c7", "#c08843": "#eac992", "#8c232e": "#e05860", "#968a80": "#88999c"}
_CHANNELS = {"#513c96": "#7d80df", "#b37ebf": "#d4b6eb", "#915c08": "#bda929", "#d36757": "#f99f90"}
_EVENTS = {"#ac2536": "#f85360", "#37911f": "#96cf4f", "#888376": "#92a39f"}
_PLANS = {
    "#a21c10": "#eb6553",
    "#849a24": "#d6c83a",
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
"""Things that are told apart by colour: their colours on light paper, and the twins of these on dark."""
DARK = {light: dark for colours in (_GROUNDS, _USES, *KINDS.values()) for light, dark in colours.items()}
"""Every colour of the light theme, and what takes its place in a dark one."""

PARTS = dict(zip(("compute", "local wait", "WAN wait", "other"), _PARTS, strict=True))
"""Colours of the parts of a step's time."""
CHANNELS = dict(zip(("dispatch", "combine", "trunk", "heal"), _CHANNELS, strict=True))
"""Colours of what crosses the WAN."""
TROUBLE, RECOVERY, HAPPENED = _EVENTS
"""Colours of events: what went wrong, what went on again, and the others."""
PLANS = tuple(_PLANS)
"""Colours of plans, by what crosses between clusters."""
USES = tuple(_USES)
"""Colours of links by use, from none of the capacity to all: parts of the scale of amounts that show as lines."""
MOST = len(_RUNS)
"""Runs that have a colour each."""


def cluster(index: int) -> str:
    """Colour of a cluster by its place in the fleet; after eight they repeat, as all do."""
    return _of(_CLUSTERS, index)


def run(index: int) -> str:
    """Colour of a run, or a method of a plan, among those that are compared."""
    return _of(_RUNS, index)


def link(index: int) -> str:
    """Colour of a link between two clusters."""
    return _of(_LINKS, index)


def _of(colours: dict[str, str], index: int) -> str:
    return tuple(colours)[index % len(colours)]


def tint(colour: str, strength: float) -> str:
    """A colour mixed with white: hardly there at strength 0, and at 1 still pale enough to be written on in black."""
    part = 0.15 + 0.45 * strength
    mixed = (round(255 + part * (int(colour[i : i + 2], 16) - 255)) for i in (1, 3, 5))
    return "#" + "".join(f"{value:02x}" for value in mixed)
