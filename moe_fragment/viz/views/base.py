"""What all views share: controls above, figures below, a picture for readers without a kernel, and following.

A view is a widget. Its controls are plain ipywidgets, known by name: `state` reads them, `set` changes them, and a
change redraws. Where no kernel runs (a saved notebook, a page made from one) its picture shows instead.
"""

from __future__ import annotations

import threading
import time
from abc import abstractmethod
from collections.abc import Mapping
from typing import Any, Self

import ipywidgets as widgets
from IPython.display import Image

from moe_fragment.viz.charts import Chart, TableChart, Tiles
from moe_fragment.viz.errors import ViewError, sentences
from moe_fragment.viz.render.interactive import spec
from moe_fragment.viz.render.static import png
from moe_fragment.viz.render.widget import Drawing, library
from moe_fragment.viz.views.notices import notice
from moe_fragment.viz.views.static_fallback import Still

_REST = 5.0
"""How many times longer following rests than it works."""


class View(widgets.VBox):
    """Base of all views; `panels` has the chart that each figure shows, by name.

    Args:
        controls: by name, in the order shown; their `value` is the state.
        columns: figures in a row.
        height: of a figure, pixels.
    """

    _follower: FollowThread | None = None
    """What follows the run. Set on the class, since a view that could not be made is closed too."""
    _still: Still | None = None
    """The picture in the notebook."""

    def __new__(cls, *args: Any, **options: Any) -> Self:
        """Send plotly.js first: the browser takes as long to start it as this process to read a run."""
        library()
        return super().__new__(cls, *args, **options)

    def __init__(self, controls: Mapping[str, Any], *, columns: int = 2, height: int = 340) -> None:
        self._controls = dict(controls)
        self._columns = columns
        self._busy = threading.RLock()
        self.notice = widgets.HTML(layout={"width": "100%"})
        self._height = height
        with sentences():
            self.panels = self.charts()
        self._drawing = Drawing(
            {name: spec(chart, height) for name, chart in self.panels.items()},
            {name: isinstance(chart, TableChart | Tiles) for name, chart in self.panels.items()},
            self.clicked,
        )
        for name, control in self._controls.items():
            control.add_class(f"moe-fragment-control-{name}")
        toolbar = widgets.Box(self.toolbar(), layout={"flex_flow": "row wrap", "align_items": "center"})
        super().__init__([toolbar, self.notice, self._drawing])
        self.add_class("moe-fragment-view")
        for control in self._controls.values():
            control.observe(self._changed, "value")
        if "follow" in self._controls:
            self._controls["follow"].observe(self._toggled, "value")

    # -- what a view says -------------------------------------------------------------------------------------

    @abstractmethod
    def charts(self) -> dict[str, Chart]:
        """What to draw, by name, for the present state; the names are always the same.

        A chart that is the same object as before is not drawn again.
        """

    def toolbar(self) -> list[Any]:
        """The controls as they are shown."""
        return list(self._controls.values())

    def grown(self) -> bool:
        """Read what was appended to what this view shows; True when there was anything."""
        return False

    def clicked(self, panel: str, key: str) -> None:
        """React to a click on the point with that key, or the bar of that name, of a figure."""

    # -- what people and tests do with it ---------------------------------------------------------------------

    @property
    def state(self) -> dict[str, Any]:
        """Value of every control."""
        return {name: control.value for name, control in self._controls.items()}

    def set(self, **values: Any) -> None:
        """Change controls by name, and redraw once.

        Raises:
            ViewError: there is no such control, or it cannot take the value.
        """
        for name in values:
            if name not in self._controls:
                raise ViewError(f"{name}: no such control, expected one of {', '.join(self._controls)}")
        with self._busy:
            before = self.state
            for control in self._controls.values():
                control.unobserve(self._changed, "value")
            try:
                for name, value in values.items():
                    _put(self._controls[name], name, value)
            except ViewError:
                for name in values:
                    self._controls[name].value = before[name]
                raise
            finally:
                for control in self._controls.values():
                    control.observe(self._changed, "value")
            self.redraw()

    def redraw(self) -> None:
        """Draw what the present state asks for."""
        with self._busy:
            try:
                with sentences():
                    charts = self.charts()
            except ViewError as error:
                self.say(str(error))
                return
            before, self.panels = self.panels, charts
            self._drawing.draw(
                {
                    name: spec(chart, self._height)
                    for name, chart in charts.items()
                    if chart is not before[name]
                }
            )
            if self._still is not None:
                self._still.outdated()

    def say(self, text: str, *, trouble: bool = True) -> None:
        """Show a sentence above the figures; an empty one takes it away.

        Args:
            text: the sentence.
            trouble: whether something went wrong.
        """
        self.notice.value = notice(text, trouble=trouble)

    def picture(self) -> bytes:
        """All figures as a PNG file."""
        return png(list(self.panels.values()), self._columns)

    def look(self) -> None:
        """Show what is new, if there is anything; what goes wrong is said."""
        with self._busy:
            try:
                with sentences():
                    news = self.grown()
                if news:
                    self.say("")
                    self.redraw()
            except ViewError as error:
                self.say(str(error))
            except Exception as error:  # what is half-written now may be whole at the next look
                self.say(f"cannot be shown at the moment ({type(error).__name__}: {error})")

    def follow(self, every_s: float = 0.4) -> None:
        """Look for news until `stop`, and redraw; the kernel stays free."""
        if self._follower is None:
            self._follower = FollowThread(self, every_s)
            self._press(down=True)

    def stop(self) -> None:
        """Stop following after a last look, which is also what readers without a kernel will see."""
        follower, self._follower = self._follower, None
        if follower is None:
            return
        follower.stop()
        self._press(down=False)
        self.look()
        if self._still is not None:
            self._still.renew()

    def close(self) -> None:
        """Stop, and take the view away."""
        still, self._still = self._still, None
        if still is not None:
            still.end()
        self.stop()
        super().close()

    def _ipython_display_(self) -> None:
        self._still = Still(self, lambda: Image(self.picture()))

    def _changed(self, change: Any) -> None:
        self.redraw()

    def _toggled(self, change: Any) -> None:
        if change["new"]:
            self.follow()
        else:
            self.stop()

    def _press(self, *, down: bool) -> None:
        """Show in the control, if there is one, whether this follows."""
        if "follow" in self._controls:
            self._controls["follow"].value = down


def _put(control: Any, name: str, value: Any) -> None:
    try:
        control.value = value
    except Exception as error:
        raise ViewError(f"{name}: cannot be {value!r} ({error})") from None
    if hasattr(control, "max") and control.value != value:  # a slider goes as far as it can
        raise ViewError(f"{name}: {value} is not between {control.min} and {control.max}")


def take_out(shown: widgets.TagsInput, name: str) -> None:
    """Remove one of the names in a control.

    Raises:
        ViewError: it is not among them.
    """
    if name not in shown.value:
        raise ViewError(f"{name}: not shown, expected one of {', '.join(shown.value)}")
    shown.value = [other for other in shown.value if other != name]


class FollowThread:
    """A thread that looks for news of a view; it ends with `stop`, or with the process."""

    def __init__(self, view: View, every_s: float) -> None:
        self._view, self._every_s = view, every_s
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, name="moe-fragment-follow", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """End the thread, after what it is just doing."""
        self._stop.set()
        with self._view._busy:  # not a join: whoever asks may be what the thread waits for
            pass

    def _run(self) -> None:
        wait_s = self._every_s
        while not self._stop.wait(wait_s):
            began = time.monotonic()
            with self._view._busy:
                if not self._stop.is_set():
                    self._view.look()
            # On a slow or busy machine less often, or a training beside it hardly gets a turn.
            wait_s = max(self._every_s, _REST * (time.monotonic() - began))
