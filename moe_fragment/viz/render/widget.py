"""A lightweight notebook widget that displays plotly figures.

Plotly's FigureWidget sends its 5 MB script with every figure, so seven figures take a minute to open on a busy
machine. This widget sends the script once per kernel, compressed, and updates figures in place, which preserves zoom
and hidden traces. The browser detects a dark theme and substitutes colours itself.

Notebooks also show a static image of the figures, in case widgets cannot run. This widget hides that image once a
figure has rendered.
"""

from __future__ import annotations

import base64
import gzip
import json
from collections.abc import Callable, Mapping
from functools import cache
from importlib.resources import files
from typing import Any
from uuid import uuid4

import anywidget
import numpy as np
import traitlets

from moe_fragment.viz.render import palette
from moe_fragment.viz.render.plotly_specs import Spec, to_lists

_MODULE = files("moe_fragment.viz.render").joinpath("drawing.js").read_text(encoding="utf-8")
_PARTS = ("data", "layout", "heading")
_MIN_BINARY_SIZE = 200
"""Arrays with at least this many elements are sent in binary form, which is ten times faster."""


class Library(anywidget.AnyWidget):
    """A hidden widget that delivers plotly.js to the browser, shared by all figures of a kernel."""

    _esm = _MODULE
    script = traitlets.Bytes().tag(sync=True)
    """The gzip-compressed source of plotly.js."""


@cache
def _script() -> bytes:
    return gzip.compress(files("plotly").joinpath("package_data/plotly.min.js").read_bytes(), 5)


_libraries: list[Library] = []


def library() -> Library:
    """Return the hidden widget that sends plotly.js to the browser.

    All figures of a notebook kernel share this widget. It is created on first use, and again if it was closed.
    """
    if not _libraries or _libraries[-1].comm is None:
        _libraries[:] = [Library(script=_script())]
    return _libraries[-1]


class Drawing(anywidget.AnyWidget):
    """A grid of plotly figures in a single widget, so that all updates are sent in one message.

    Args:
        specs: maps each figure's name to a dict. Its `data` and `layout` entries are in plotly's format and may contain
            numpy arrays. Its `heading` entry holds the title and caption.
        wide: whether each figure takes a full row rather than half of one.
        on_click: called with the figure's name and the string that identifies the clicked point or bar.
    """

    _esm = _MODULE
    library = traitlets.Unicode().tag(sync=True)
    """Model id of the `Library` widget from which the browser loads plotly.js."""
    widget_id = traitlets.Unicode().tag(sync=True)
    """Model id of this widget, which the front end uses to attach its message handler."""
    wide = traitlets.Dict().tag(sync=True)
    dark_colours = traitlets.Dict().tag(sync=True)
    """The dark-theme replacement for each light-theme colour."""
    version = traitlets.Int().tag(sync=True)
    """A counter incremented on every update, which lets the browser detect lost messages."""

    def __init__(
        self, specs: Mapping[str, Spec], wide: Mapping[str, bool], on_click: Callable[[str, str], None]
    ) -> None:
        texts = _serialize(specs)
        # Use JSON strings, because widgets compare and copy their state, which is slow for nested containers.
        self.add_traits(**{name: traitlets.Unicode().tag(sync=True) for name in texts})
        widget_id = uuid4().hex
        super().__init__(
            model_id=widget_id,
            widget_id=widget_id,
            library=library().model_id,
            wide=dict(wide),
            dark_colours=palette.DARK,
            **texts,
        )
        self._on_click = on_click
        self.on_msg(self._on_message)

    def draw(self, specs: Mapping[str, Spec]) -> None:
        """Replace the figures named in `specs`, leaving the others unchanged."""
        with self.hold_sync():
            for name, text in _serialize(specs).items():
                setattr(self, name, text)
            self.version += 1

    def _on_message(self, _: Any, content: dict[str, Any], __: Any) -> None:
        if "clicked" in content:
            figure, key = content["clicked"]
            self._on_click(str(figure), str(key))
        elif "has" in content:  # see `pollVersion` in drawing.js
            if content["has"] != self.version:
                self.send_state()
            self.send({"sent": self.version})


def _serialize(specs: Mapping[str, Spec]) -> dict[str, str]:
    """Serialize each figure's data, layout and heading separately, so that unchanged parts are not resent."""
    return {f"{part}_{name}": _json(spec[part]) for name, spec in specs.items() for part in _PARTS}


def _json(value: Any) -> str:
    return json.dumps(value, default=_encode_numpy, allow_nan=False, separators=(",", ":"))


def _encode_numpy(value: Any) -> Any:
    """Convert a numpy value to a JSON-serializable object.

    Large float arrays are base64-encoded, which is faster than a list. `drawing.js` decodes them in the browser.
    """
    if not isinstance(value, np.ndarray) or value.dtype.kind != "f":
        return value.tolist()
    if value.size < _MIN_BINARY_SIZE:
        return to_lists(value)
    return {"shape": value.shape, "binary": base64.b64encode(value.astype("<f8").tobytes()).decode()}
