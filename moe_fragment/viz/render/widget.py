"""Figures in a notebook: plotly.js behind a widget of our own.

plotly's own widget sends its five megabytes of script with every figure; a view of seven takes a minute to open on a
busy machine. Here the script travels once per kernel, compressed, and a figure is a specification that plotly.js
compares with the one before: what a reader zoomed into or hid stays. Colours are those of the light theme; the page has
their twins for a dark one, and looks itself which it is in. A static picture that follows the view in the
notebook is hidden once a figure is drawn, and stays where none can be.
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
from moe_fragment.viz.render.plotly_specs import Spec, plain

_MODULE = files("moe_fragment.viz.render").joinpath("drawing.js").read_text(encoding="utf-8")
_PARTS = ("data", "layout", "words")
_MANY = 200
"""Least length of a list of numbers that is sent in binary form, which takes a tenth of the time."""


class Library(anywidget.AnyWidget):
    """Carries plotly.js to the browser; one for all figures of a kernel."""

    _esm = _MODULE
    script = traitlets.Bytes().tag(sync=True)
    """Text of plotly.js, compressed by gzip."""


@cache
def _script() -> bytes:
    return gzip.compress(files("plotly").joinpath("package_data/plotly.min.js").read_bytes(), 5)


_libraries: list[Library] = []


def library() -> Library:
    """The `Library` of this kernel; a new one if somebody closed it."""
    if not _libraries or _libraries[-1].comm is None:
        _libraries[:] = [Library(script=_script())]
    return _libraries[-1]


class Drawing(anywidget.AnyWidget):
    """Figures beside and below each other; one widget, so that all that changed travels in one message.

    Args:
        specs: of each figure by name: `data` and `layout`, as plotly takes them (arrays may be numpy's), and `words`:
            title and caption.
        wide: of each figure whether it has a row of its own; of others there are two in a row.
        act: called with the name of a figure and the key of its point (or name of its bar) whenever one is clicked.
    """

    _esm = _MODULE
    library = traitlets.Unicode().tag(sync=True)
    """Where the browser finds the script."""
    own = traitlets.Unicode().tag(sync=True)
    """And this widget itself."""
    wide = traitlets.Dict().tag(sync=True)
    twins = traitlets.Dict().tag(sync=True)
    """Colours, and what takes their place in a dark theme."""
    version = traitlets.Int().tag(sync=True)
    """Version of all figures together: one more whenever some are drawn anew."""

    def __init__(
        self, specs: Mapping[str, Spec], wide: Mapping[str, bool], act: Callable[[str, str], None]
    ) -> None:
        texts = _texts(specs)
        # As JSON: widgets compare and copy what they send, which takes long for anything but a text.
        self.add_traits(**{name: traitlets.Unicode().tag(sync=True) for name in texts})
        own = uuid4().hex
        super().__init__(
            model_id=own, own=own, library=library().model_id, wide=dict(wide), twins=palette.DARK, **texts
        )
        self._act = act
        self.on_msg(self._heard)

    def draw(self, specs: Mapping[str, Spec]) -> None:
        """Show others in place of some figures."""
        with self.hold_sync():
            for name, text in _texts(specs).items():
                setattr(self, name, text)
            self.version += 1

    def _heard(self, _: Any, content: dict[str, Any], __: Any) -> None:
        if "clicked" in content:
            figure, key = content["clicked"]
            self._act(str(figure), str(key))
        elif "has" in content:  # see `keepUp` in drawing.js
            if content["has"] != self.version:
                self.send_state()
            self.send({"sent": self.version})


def _texts(specs: Mapping[str, Spec]) -> dict[str, str]:
    """Data, layout and words of each figure: apart, because some often stay as they were."""
    return {f"{part}_{name}": _json(spec[part]) for name, spec in specs.items() for part in _PARTS}


def _json(value: Any) -> str:
    return json.dumps(value, default=_plain, allow_nan=False, separators=(",", ":"))


def _plain(value: Any) -> Any:
    """What JSON can say of numpy's arrays and numbers; many of them in binary form, for `parse` in `drawing.js`."""
    if not isinstance(value, np.ndarray) or value.dtype.kind != "f":
        return value.tolist()
    if value.size < _MANY:
        return plain(value)
    return {"shape": value.shape, "binary": base64.b64encode(value.astype("<f8").tobytes()).decode()}
