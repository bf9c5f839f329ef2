"""What stands below a widget in a saved notebook, for readers without a kernel.

JupyterLab says "model not found" in place of a widget whose kernel is gone. That is hidden here where something better
stands below it, which in turn is hidden as long as the widget lives.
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
_QUIET_S, _LONGEST_S = 3.0, 60.0
"""Nothing has changed for so long, or it has gone on changing for so long: time for another picture."""


class Still:
    """Shows a widget and what stands for it.

    Args:
        widget: the widget.
        draw: makes what stands for it, which IPython can display; called again when that is out of date.
    """

    def __init__(self, widget: Any, draw: Callable[[], Any]) -> None:
        self._draw = draw
        self._since: float | None = None
        self._timer: threading.Timer | None = None
        display(_STYLE)
        name = f"{type(widget).__name__}: run this cell to use it"
        display({**widget._repr_mimebundle_(), "text/plain": name}, raw=True)
        self._shown = display(draw(), display_id=True)

    def outdated(self) -> None:
        """The widget shows something else; draw that soon, when nobody waits for anything else."""
        now = time.monotonic()
        self._since = self._since or now
        self.end()
        self._timer = threading.Timer(min(_QUIET_S, self._since + _LONGEST_S - now), self.renew)
        self._timer.daemon = True
        self._timer.start()

    def renew(self) -> None:
        """Draw the picture now."""
        self.end()
        self._since = None
        self._shown.update(self._draw())

    def end(self) -> None:
        """Draw no more pictures; the last one stays."""
        if self._timer is not None:
            self._timer.cancel()
