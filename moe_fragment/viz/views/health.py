"""The part of the live view that shows a run's health."""

from __future__ import annotations

import html
import math
import time
from datetime import UTC, datetime

import ipywidgets as widgets

from moe_fragment.observe import RunLog
from moe_fragment.observe.health_rows import health_rows
from moe_fragment.observe.samples import visible
from moe_fragment.status.report import read_health
from moe_fragment.viz.views.notices import notice

_EVERY_S = 5.0
"""The shortest interval between two updates of a view that follows a run. Each one lists the run's checkpoints."""
_TABLE = "margin-bottom: 1em; line-height: 1.5"
_CAPTION = "caption-side: top; text-align: left; white-space: nowrap; font-weight: 600"
_CELL = "padding: 0 1.5em 0 0; text-align: left; vertical-align: top; font-weight: 400"


class HealthPanel(widgets.HTML):
    """Shows the loss per source, the experts' load, MFU, step time, what is left, and backups, as `status` does."""

    value: str

    def __init__(self) -> None:
        super().__init__()
        self.add_class("moe-fragment-health")
        self._updated_s = -math.inf

    def update(self, log: RunLog, *, throttle: bool) -> None:
        """Read the run's health again. With `throttle`, do nothing if the panel is filled and recent."""
        if throttle and self.value and time.monotonic() < self._updated_s + _EVERY_S:
            return
        self._updated_s = time.monotonic()
        try:
            health = read_health(log)
        except ValueError as error:  # The figures do not depend on it.
            self.value = notice(f"the run's health is unknown: {error}")
            return
        if health["step"] is None:  # A launcher has cleared the logs, and is starting again.
            return
        cells = "".join(
            f'<tr><th scope="row" style="{_CELL}; white-space: nowrap; opacity: .7">{label}</th>'
            f'<td style="{_CELL}">{html.escape(visible(text))}</td></tr>'
            for label, text in health_rows(health)
        )
        caption = f"Health at step {health['step']:,}, as of {datetime.now(UTC):%H:%M:%S} UTC"
        self.value = cells and (
            f'<table class="tex2jax_ignore mathjax_ignore" style="{_TABLE}">'
            f'<caption style="{_CAPTION}">{caption}</caption>{cells}</table>'
        )
