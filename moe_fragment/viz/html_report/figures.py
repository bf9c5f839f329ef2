"""The figures of the HTML report, rendered as inline SVG."""

from __future__ import annotations

import re
from dataclasses import dataclass, replace

from markupsafe import Markup

from moe_fragment.observe.absences import find_absences
from moe_fragment.viz.charts import Chart
from moe_fragment.viz.data import traffic as traffic_data
from moe_fragment.viz.data.progress import read_progress
from moe_fragment.viz.data.sweep import from_run
from moe_fragment.viz.figures import compression
from moe_fragment.viz.figures import progress as figures
from moe_fragment.viz.figures.outages import mark_outages, outage_spans
from moe_fragment.viz.figures.run_traffic import traffic_charts
from moe_fragment.viz.render import palette
from moe_fragment.viz.render.static import svg
from moe_fragment.viz.run import Run

RECENT = 100
"""Number of final steps over which the routing figures are averaged."""
_HALF, _WIDE, _LARGE = (3.9, 2.8), (7.2, 2.7), (7.2, 4.0)
"""Figure sizes in inches: half width, full width, and full width with extra height."""
_MANY_CLUSTERS, _MANY_LAYERS = 5, 16
"""Runs with at least this many clusters or layers, respectively, get large figures."""
_POINTS = 120
"""Target number of points per time series; more would be illegible in print."""
_UNUSED_ID = re.compile(r' id="[A-Za-z.]+\d?_\d+"')
"""Matches SVG ids that matplotlib generates but never references."""
_ID = re.compile(r'( id="|"#|url\(#)')
_STYLE = re.compile(r'(?<= style=")[^"<>]*(?="[^<>]*>)')
_COLOUR = re.compile("#([0-9a-f]{6})")


@dataclass(frozen=True)
class Figure:
    """A chart in the HTML report. Its title and caption also label it for screen readers."""

    name: str
    chart: Chart
    size: tuple[float, float] = _HALF

    @property
    def wide(self) -> bool:
        """Whether the figure takes the full page width."""
        return self.size != _HALF

    @property
    def drawing(self) -> Markup:
        """The chart as an SVG element whose ids are prefixed to be unique on the page."""
        untitled = replace(self.chart, title="", caption="")  # rendered as HTML, which can wrap
        text = svg(untitled, self.size)
        text = _ID.sub(rf"\1{self.name}-", _UNUSED_ID.sub("", text))
        text = _STYLE.sub(lambda style: _COLOUR.sub(_css_variable, style[0]), text)
        # Safe: matplotlib escapes every text that it draws.
        labels = f'role="img" aria-labelledby="{self.name}-title {self.name}-caption"'
        return Markup(text.replace("<svg ", f"<svg {labels} ", 1))


def _css_variable(colour: re.Match[str]) -> str:
    """Replace a matched colour with its CSS variable if the palette has a dark-theme variant."""
    return f"var(--c{colour[1]})" if colour[0] in palette.DARK else colour[0]


def progress(run: Run) -> dict[str, Figure]:
    """Build the loss, step time, throughput and traffic figures."""
    log, clusters = run.log, run.clusters
    shown = read_progress(log)
    shown = shown.rebin(max(1, len(shown) // _POINTS))
    indices = range(len(clusters))
    marks = figures.marks(figures.notable(log.events))
    outages = outage_spans(find_absences(log), clusters)
    loss = figures.loss(shown, clusters, indices, log.evaluations, marks)
    speed = figures.throughput(shown, emulated=log.emulated)
    sent = figures.sent(shown, log.channels, run.channel_labels)
    return {
        "loss": Figure("loss", mark_outages(loss, outages), _WIDE),
        "time": Figure("time", figures.step_times(shown, clusters, indices, emulated=log.emulated)),
        "speed": Figure("speed", mark_outages(speed, outages)),
        "sent": Figure("sent", mark_outages(sent, outages)),
    }


def routing(run: Run) -> list[Figure]:
    """Build the token routing figures for the last `RECENT` steps."""
    log = run.log
    steps = traffic_data.window(log, int(log.step_numbers[-1]), RECENT)
    charts = traffic_charts(run, steps, None, traffic_data.history(log, _POINTS), absences=find_absences(log))
    clusters = _LARGE if len(run.clusters) >= _MANY_CLUSTERS else _HALF
    sizes = {
        "map": clusters,
        "matrix": clusters,
        "loads": _LARGE if log.layers >= _MANY_LAYERS else _WIDE,
        "flow": clusters,
        "experts": clusters,
        "remote": _HALF,
        "links": _LARGE if len(run.clusters) >= _MANY_CLUSTERS else _WIDE,
    }
    return [Figure(name, charts[name], size) for name, size in sizes.items()]


def outer_steps(run: Run) -> list[Figure]:
    """Build the figures about DiLoCo outer steps, or return [] if the run has no outer steps.

    The figures show how far the clusters' trunk weights drift apart, and the error caused by compressing updates.
    """
    results = from_run(run)
    # A report has one run, so its outages are marked by cluster instead of by run.
    trained = {run.log.name: replace(results, absences=())}
    charts = {
        metric: compression.outer_step_metric(trained, {run.log.name: palette.INK}, metric)
        for metric in ("trunk_distance", "codec_error", "error_feedback_norm")
    }
    outages = outage_spans(results.absences, run.clusters)
    return [Figure(metric, mark_outages(chart, outages)) for metric, chart in charts.items() if chart.lines]
