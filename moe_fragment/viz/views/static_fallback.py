"""Static output that replaces a widget in a saved notebook when no kernel is running.

JupyterLab shows "model not found" for a widget whose kernel is gone. CSS hides that message, and hides the static
output while the widget is alive.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Any

from IPython.display import HTML, display

_STYLE = HTML("""<span class="moe-fragment-live"></span><style>
.jp-OutputArea-child:has(.moe-fragment-live),
.jp-OutputArea-child:has(.moe-fragment-live) + :has(> .jupyter-widgets):not(:has(> .jupyter-widgets > *)),
.jp-OutputArea-child:has(.moe-fragment-drawn, > * > .moe-fragment-training) + * { display: none; }
</style>""")
_DEBOUNCE_S, _MAX_DELAY_S = 3.0, 60.0
"""Seconds without a change after which the static image is re-rendered, and the longest delay if changes continue."""


class StaticFallback:
    """Displays a widget, along with static output that takes its place when the notebook has no running kernel.

    `draw` returns the static output as an IPython display object.
    """

    def __init__(self, widget: Any, draw: Callable[[], Any]) -> None:
        self._draw = draw
        self._since: float | None = None
        self._timer: threading.Timer | None = None
        display(_STYLE)
        name = f"{type(widget).__name__}: run this cell to use it"
        display({**widget._repr_mimebundle_(), "text/plain": name}, raw=True)
        self._shown = display(draw(), display_id=True)

    def invalidate(self) -> None:
        """Schedule a redraw of the widget's static preview.

        A saved notebook shows this preview when no kernel is running. Calls in quick succession cause only one redraw.
        """
        now = time.monotonic()
        self._since = self._since or now
        self.end()
        self._timer = threading.Timer(min(_DEBOUNCE_S, self._since + _MAX_DELAY_S - now), self.renew)
        self._timer.daemon = True
        self._timer.start()

    def renew(self) -> None:
        """Immediately re-render the static output that a saved notebook shows in place of the widget."""
        self.end()
        self._since = None
        self._shown.update(self._draw())

    def end(self) -> None:
        """Cancel any scheduled redraw of the widget's static preview.

        A saved notebook shows this preview when no kernel is running.
        """
        if self._timer is not None:
            self._timer.cancel()
