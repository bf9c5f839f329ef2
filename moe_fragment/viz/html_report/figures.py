"""The figures of a run's page."""

from __future__ import annotations

import re
from dataclasses import dataclass, replace

from markupsafe import Markup

from moe_fragment.viz.charts import Chart
from moe_fragment.viz.data import traffic as frames
from moe_fragment.viz.data.progress import read
from moe_fragment.viz.data.sweep import of_run
from moe_fragment.viz.figures import compression
from moe_fragment.viz.figures import progress as figures
from moe_fragment.viz.figures.run_traffic import traffic_charts
from moe_fragment.viz.render import palette
from moe_fragment.viz.render.static import svg
from moe_fragment.viz.run import Run

RECENT = 100
"""Last steps whose mean the figures of routing show."""
_HALF, _WIDE, _LARGE = (3.9, 2.8), (7.2, 2.7), (7.2, 4.0)
"""Size of figures, inches: two side by side in a column of text, one as wide as it, and one with much in it."""
_MANY_CLUSTERS, _MANY_LAYERS = 5, 16
"""Least number of clusters, and of layers, for which figures are large."""
_POINTS = 120
"""Points of a curve over time; more would be a carpet on paper."""
_OWN_ID = re.compile(r' id="[A-Za-z.]+\d?_\d+"')
"""Names of a drawing's parts that nothing refers to."""
_ID = re.compile(r'( id="|"#|url\(#)')
_STYLE = re.compile(r'(?<= style=")[^"<>]*(?="[^<>]*>)')
_COLOUR = re.compile("#([0-9a-f]{6})")


@dataclass(frozen=True)
class Figure:
    """A drawing between its title and its caption, which are also what a screen reader says."""

    name: str
    chart: Chart
    size: tuple[float, float] = _HALF

    @property
    def wide(self) -> bool:
        """Whether nothing fits beside it."""
        return self.size != _HALF

    @property
    def drawing(self) -> Markup:
        """SVG element whose identifiers are its own on the page."""
        untitled = replace(self.chart, title="", caption="")  # the page says it, in letters that wrap
        text = svg(untitled, self.size)
        text = _ID.sub(rf"\1{self.name}-", _OWN_ID.sub("", text))
        text = _STYLE.sub(lambda style: _COLOUR.sub(_variable, style[0]), text)
        # Safe: matplotlib escapes every text that it draws.
        labels = f'role="img" aria-labelledby="{self.name}-title {self.name}-caption"'
        return Markup(text.replace("<svg ", f"<svg {labels} ", 1))


def _variable(colour: re.Match[str]) -> str:
    """The same colour under the name by which the page knows its twin for dark screens, if it has one."""
    return f"var(--c{colour[1]})" if colour[0] in palette.DARK else colour[0]


def progress(run: Run) -> dict[str, Figure]:
    """Loss, time of a step, speed, and what crossed by what it was for."""
    log, clusters = run.log, run.clusters
    shown = read(log)
    shown = shown.joined(max(1, len(shown) // _POINTS))
    everyone = range(len(clusters))
    marks = figures.marks(figures.notable(log.events))
    spans = figures.absences(shown, clusters)
    return {
        "loss": Figure("loss", figures.loss(shown, clusters, everyone, log.evaluations, marks, spans), _WIDE),
        "time": Figure("time", figures.times(shown, clusters, everyone, emulated=log.emulated)),
        "speed": Figure("speed", figures.speed(shown, spans, emulated=log.emulated)),
        "sent": Figure("sent", figures.sent(shown, log.channels)),
    }


def routing(run: Run) -> list[Figure]:
    """Where the tokens of the last steps went."""
    log = run.log
    steps = frames.window(log, int(log.step_numbers[-1]), RECENT)
    charts = traffic_charts(run, steps, None, frames.history(log, _POINTS))
    clusters = _LARGE if len(run.clusters) >= _MANY_CLUSTERS else _HALF
    sizes = {
        "map": clusters,
        "matrix": clusters,
        "loads": _LARGE if log.layers >= _MANY_LAYERS else _WIDE,
        "flow": clusters,
        "experts": clusters,
        "remote": _HALF,
        "links": _WIDE,
    }
    return [Figure(name, charts[name], size) for name, size in sizes.items()]


def merges(run: Run) -> list[Figure]:
    """How far copies of the trunk went apart, and what codecs lost; nothing for a run without merges."""
    trained = {run.log.name: of_run(run)}
    charts = {
        what: compression.merged(trained, {run.log.name: palette.INK}, what)
        for what in ("trunk_distance", "codec_error", "error_feedback_norm")
    }
    return [Figure(what, chart) for what, chart in charts.items() if chart.lines]
