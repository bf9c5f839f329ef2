"""The base class of notebook views: controls, figures, live updates and a static fallback image.

Controls are named ipywidgets. `state` reads them, `set` changes them, and every change redraws the figures. Without a
kernel, as in a saved notebook, the static image is shown instead.
"""

from __future__ import annotations

import threading
import time
from abc import abstractmethod
from collections.abc import Collection, Mapping
from typing import Any, Self

import ipywidgets as widgets
from IPython.display import Image

from moe_fragment.viz.charts import Chart, is_wide
from moe_fragment.viz.errors import ViewError, user_errors
from moe_fragment.viz.render import palette
from moe_fragment.viz.render.interactive import spec
from moe_fragment.viz.render.static import png
from moe_fragment.viz.render.widget import Drawing, library
from moe_fragment.viz.views.notices import notice
from moe_fragment.viz.views.static_fallback import StaticFallback

_IDLE_RATIO = 5.0
"""Minimum ratio of idle time to refresh time while a view follows a live run."""


class View(widgets.VBox):
    """Base class of all views. `panels` holds the currently displayed charts by name.

    Args:
        controls: widgets by name, in display order.
        columns: figures per row.
        height: figure height in pixels.
    """

    _follower: FollowThread | None = None
    """The live update thread. The class-level default lets `close` work even if `__init__` failed early."""
    _fallback: StaticFallback | None = None
    """The static image that a saved notebook shows in place of the widget."""

    def __new__(cls, *args: Any, **options: Any) -> Self:
        """Create the view and start loading plotly.js in the browser.

        Starting this early lets the browser load the library while `__init__` reads the run log.
        """
        library()
        return super().__new__(cls, *args, **options)

    def __init__(self, controls: Mapping[str, Any], *, columns: int = 2, height: int = 340) -> None:
        self._controls = dict(controls)
        self._columns = columns
        self._lock = threading.RLock()
        self.notice = widgets.HTML(layout={"width": "100%"})
        self._height = height
        with user_errors():
            self.panels = self.charts()
        self._drawing = Drawing(
            {name: spec(chart, height) for name, chart in self.panels.items()},
            {name: is_wide(chart) for name, chart in self.panels.items()},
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

    @abstractmethod
    def charts(self) -> dict[str, Chart]:
        """Build the charts for the current control values, always under the same names.

        A chart that is the same object as in the previous call is not redrawn.
        """

    def toolbar(self) -> list[Any]:
        """Return the widgets to display above the figures."""
        return list(self._controls.values())

    def poll(self) -> bool:
        """Read new data from the underlying runs and return whether there was any."""
        return False

    def clicked(self, panel: str, key: str) -> None:
        """Handle a click on the point or bar identified by `key` in the figure `panel`."""

    @property
    def state(self) -> dict[str, Any]:
        """The current value of every control, by name."""
        return {name: control.value for name, control in self._controls.items()}

    def set(self, **values: Any) -> None:
        """Change controls by name and redraw once. Raise ViewError for an unknown control or an invalid value."""
        for name in values:
            if name not in self._controls:
                raise ViewError(f"{name}: no such control, expected one of {', '.join(self._controls)}")
        with self._lock:
            before = self.state
            for control in self._controls.values():
                control.unobserve(self._changed, "value")
            try:
                for name, value in values.items():
                    _set_control(self._controls[name], name, value)
            except ViewError:
                for name in values:
                    self._controls[name].value = before[name]
                raise
            finally:
                for control in self._controls.values():
                    control.observe(self._changed, "value")
            self.redraw()

    def redraw(self) -> None:
        """Rebuild the charts for the current control values and update those that changed."""
        with self._lock:
            try:
                with user_errors():
                    charts = self.charts()
            except ViewError as error:
                self.show_message(str(error))
                return
            before, self.panels = self.panels, charts
            self._drawing.draw(
                {
                    name: spec(chart, self._height)
                    for name, chart in charts.items()
                    if chart is not before[name]
                }
            )
            if self._fallback is not None:
                self._fallback.invalidate()

    def show_message(self, text: str, *, trouble: bool = True) -> None:
        """Show a message above the figures, styled as an error if `trouble` is set. An empty string clears it."""
        self.notice.value = notice(text, trouble=trouble)

    def picture(self) -> bytes:
        """Render all figures as one PNG image."""
        return png(list(self.panels.values()), self._columns)

    def refresh(self) -> None:
        """Read new data and redraw if there is any. Errors are displayed in the view rather than raised."""
        with self._lock:
            try:
                with user_errors():
                    changed = self.poll()
                if changed:
                    self.show_message("")
                    self.redraw()
            except ViewError as error:
                self.show_message(str(error))
            except Exception as error:  # a partially written file may be complete at the next refresh
                self.show_message(f"the view could not be refreshed ({type(error).__name__}: {error})")

    def follow(self, every_s: float = 0.4) -> None:
        """Refresh the view on a background thread, at most once every `every_s` seconds, until `stop` is called."""
        if self._follower is None:
            self._follower = FollowThread(self, every_s)
            self._set_follow_button(down=True)

    def stop(self) -> None:
        """Stop live updates after one last refresh.

        This also updates the static image that a saved notebook shows in place of the view.
        """
        follower, self._follower = self._follower, None
        if follower is None:
            return
        follower.stop()
        self._set_follow_button(down=False)
        self.refresh()
        if self._fallback is not None:
            self._fallback.renew()

    def close(self) -> None:
        """Stop live updates and remove the widget."""
        fallback, self._fallback = self._fallback, None
        if fallback is not None:
            fallback.end()
        self.stop()
        super().close()

    look, say = refresh, show_message  # backward-compatible aliases

    def grown(self) -> bool:
        """Backward-compatible alias of `poll`."""
        return self.poll()

    def _ipython_display_(self) -> None:
        self._fallback = StaticFallback(self, lambda: Image(self.picture()))

    def _changed(self, change: Any) -> None:
        self.redraw()

    def _toggled(self, change: Any) -> None:
        if change["new"]:
            self.follow()
        else:
            self.stop()

    def _set_follow_button(self, *, down: bool) -> None:
        """Press or release the toggle button for live updates, if the view has that button."""
        if "follow" in self._controls:
            self._controls["follow"].value = down


def _set_control(control: Any, name: str, value: Any) -> None:
    try:
        control.value = value
    except Exception as error:
        raise ViewError(f"{name}: invalid value {value!r} ({error})") from None
    if hasattr(control, "max") and control.value != value:  # sliders silently clamp
        raise ViewError(f"{name}: {value} is not between {control.min} and {control.max}")


def remove_tag(shown: widgets.TagsInput, name: str) -> None:
    """Remove a name from a tags control. Raise ViewError if the name is not in it."""
    if name not in shown.value:
        raise ViewError(
            f"{name}: cannot remove a run that is not shown; expected one of {', '.join(shown.value)}"
        )
    shown.value = [other for other in shown.value if other != name]


def assign_colours(slots: dict[str, int], shown: Collection[str]) -> dict[str, str]:
    """Return a colour for each run in `shown`. Runs keep their colours as others are added or removed.

    `slots` maps run names to palette indices between calls, and is updated in place.
    """
    for name in slots.keys() - set(shown):
        del slots[name]
    for name in shown:
        slots.setdefault(name, min(set(range(palette.NUM_RUN_COLOURS)) - set(slots.values()), default=0))
    return {name: palette.run(slot) for name, slot in slots.items()}


class FollowThread:
    """A daemon thread that refreshes a view periodically until it is stopped."""

    def __init__(self, view: View, every_s: float) -> None:
        self._view, self._every_s = view, every_s
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, name="moe-fragment-follow", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """Signal the thread to exit and wait for any refresh in progress."""
        self._stop.set()
        with self._view._lock:  # joining could deadlock, because the caller may hold this lock
            pass

    def _run(self) -> None:
        wait_s = self._every_s
        while not self._stop.wait(wait_s):
            began = time.monotonic()
            with self._view._lock:
                if not self._stop.is_set():
                    self._view.refresh()
            # Back off on a slow or busy machine, to leave CPU time for training.
            wait_s = max(self._every_s, _IDLE_RATIO * (time.monotonic() - began))
