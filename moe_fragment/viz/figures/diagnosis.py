"""Charts for a diagnosis: the observed anomaly and the evidence for its cause."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import pandas as pd

from moe_fragment.diagnosis import Finding
from moe_fragment.diagnosis.anomalies import expert_loads, starved_experts
from moe_fragment.diagnosis.detectors import recomputations
from moe_fragment.diagnosis.evidence import Evidence, format_steps
from moe_fragment.diagnosis.render import detail_rows, headline
from moe_fragment.viz.charts import Axis, Line, Lines, Span, TableChart, floats
from moe_fragment.viz.render import palette

_MAX_POINTS, _MAX_LINES = 2000, 6
_SCALARS = {
    "loss": ("Loss per cluster", "loss (nats per token)"),
    "grad_norm": ("Gradient norm", "norm before clipping"),
    "step_s": ("Step time", "time (s)"),
    "tokens": ("Tokens per cluster", "tokens per step"),
    "trunk_distance": ("Trunk replica distance", "relative distance"),
    "data_surprise": ("Bigram surprisal of the training data", "surprisal (nats per bigram)"),
    "data_order": ("Token order compared with shuffled text", "surprisal gap (nats per bigram)"),
    "applied_learning_rate": ("Applied learning rate", "learning rate"),
    "codec_error": ("Compression error", "relative L2 error"),
    "trunk_behind": ("Staleness of asynchronous updates", "outer steps"),
    "read_s": ("Data loading time", "time (s)"),
    "compute_s": ("Compute time", "time (s)"),
}
_ANOMALY_METRICS = {"norm": "grad_norm", "slow": "step_s", "little": "tokens"}
"""The metric to plot for each anomaly kind. Other kinds plot the loss."""
_CAUSE_METRICS = {
    "bad_data": "data_surprise",
    "wrong_rate": "applied_learning_rate",
    "raised_rate": "applied_learning_rate",
    "coarse_codec": "codec_error",
    "stale_merge": "trunk_behind",
    "harmful_merge": "trunk_distance",
    "lost_cluster": "tokens",
    "lost_coordinator": "step_s",
    "masked_experts": "loss",
    "slow_disk": "read_s",
    "slow_host": "compute_s",
    "failing_link": "step_s",
}
"""The metric to plot as evidence for each cause."""


def scalar(evidence: Evidence, name: str, findings: Sequence[Finding], caption: str = "") -> Lines:
    """Plot the metric `name` for each cluster, shading the steps affected by the diagnosed problems in `findings`."""
    title, label = _SCALARS[name]
    return _lines(title, label, evidence.table(name), findings, caption, _cluster_colour(evidence))


def anomaly_chart(evidence: Evidence, finding: Finding) -> Lines:
    """Plot the symptom of a diagnosed training problem, such as a loss spike.

    If `finding` lists several anomalies, the first determines which metric is plotted. With none, the loss is plotted.
    """
    first = finding.anomalies[0] if finding.anomalies else None
    caption = _sentence(f"{format_steps(first.first_step, first.last_step)}: {first.text}") if first else ""
    return scalar(evidence, _ANOMALY_METRICS.get(first.kind, "loss") if first else "loss", [finding], caption)


def evidence_chart(evidence: Evidence, finding: Finding) -> Lines:
    """Plot the metric that points to the cause of `finding`, a problem diagnosed in the run."""
    caption = _sentence(finding.evidence[0]) if finding.evidence else ""
    if finding.cause == "slow_link":
        return _lines(*_links(evidence), [finding], caption, lambda position, _: palette.link(position))
    if finding.cause == "wrong_arithmetic":
        return _lines(*_recomputed(evidence), [finding], caption, _cluster_colour(evidence), points=True)
    if finding.cause == "starved_expert":
        return _lines(*_loads(evidence), [finding], caption, lambda position, _: palette.run(position))
    if finding.cause == "bad_data" and not finding.anomalies:
        return scalar(evidence, "data_order", [finding], caption)
    return scalar(evidence, _CAUSE_METRICS.get(finding.cause, "grad_norm"), [finding], caption)


def details_table(finding: Finding, number: int) -> TableChart:
    """Tabulate the anomalies, evidence and remedy of one diagnosed problem, under the title "Finding `number`"."""
    headings = ("likely cause", headline(finding))
    return TableChart(
        title=f"Finding {number}", headings=headings, rows=(*detail_rows(finding),), widths=(1, 8)
    )


def overview(findings: Sequence[Finding], unseen: Sequence[str]) -> TableChart:
    """Tabulate the problems diagnosed in a run.

    `unseen` holds notes on the checks that could not be performed. The notes are shown as the table's caption.
    """
    return TableChart(
        title="Findings",
        caption=" ".join(unseen),
        headings=("likely cause", "where", "when", "observed"),
        rows=tuple(
            (
                finding.title,
                finding.place or "everywhere",
                format_steps(finding.first_step, finding.last_step),
                finding.anomalies[0].text if finding.anomalies else "no spike",
            )
            for finding in findings
        ),
        widths=(3, 2.5, 2, 5),
        empty="no anomalies",
    )


def _links(evidence: Evidence) -> tuple[str, str, pd.DataFrame]:
    links = {
        f"{source} to {target}": seconds
        for index, source in enumerate(evidence.log.clusters)
        for target, seconds in evidence.table(f"link_{index}_s").items()
        if target != source
    }
    slowest = sorted(links, key=lambda link: -links[link].sum())[:_MAX_LINES]
    return "Transfer time per link", "time per step (s)", pd.DataFrame(links)[slowest]


def _recomputed(evidence: Evidence) -> tuple[str, str, pd.DataFrame]:
    ranks: dict[str, dict[int, float]] = {}
    for step, losses, _ in recomputations(evidence):
        for (cluster, rank), loss in losses.items():
            ranks.setdefault(f"{cluster}, rank {rank}", {})[step] = loss
    table = pd.DataFrame(ranks).sort_index()
    furthest = table.sub(table.median(axis=1), axis=0).abs().max().nlargest(_MAX_LINES).index
    return "Loss of the same sequence on each rank", "loss (nats per token)", table[furthest]


def _loads(evidence: Evidence) -> tuple[str, str, pd.DataFrame]:
    layer = min(starved_experts(evidence), default=(0, 0, 0))[1]
    load = expert_loads(evidence, layer)
    shares = load.div(load.mean(axis=1), axis=0).rename(columns="expert {}".format)
    least = shares.iloc[-1].nsmallest(_MAX_LINES).index
    return f"Least loaded experts of MoE layer {layer}", "load (1 = balanced)", shares[least]


def _cluster_colour(evidence: Evidence) -> Callable[[int, str], str]:
    return lambda _, name: palette.cluster(evidence.log.clusters.index(name.partition(",")[0]))


def _lines(
    title: str,
    label: str,
    table: pd.DataFrame,
    findings: Sequence[Finding],
    caption: str,
    colour: Callable[[int, str], str],
    *,
    points: bool = False,
) -> Lines:
    curves = []
    for position, (name, column) in enumerate(table.items()):
        series = column.dropna()
        if len(series) > _MAX_POINTS:  # downsample by maximum to preserve spikes
            series = series[series.groupby(pd.RangeIndex(len(series)) * _MAX_POINTS // len(series)).idxmax()]
        if len(series):
            x, y = floats(series.index), floats(series)
            curves.append(Line(label=str(name), x=x, y=y, colour=colour(position, str(name)), points=points))
    spans = tuple(
        Span(
            start=finding.first_step - 0.5,
            end=finding.last_step + 0.5,
            label=finding.title,
            colour=palette.FAILURE,
        )
        for finding in findings
    )
    return Lines(
        title=title, caption=caption, x=Axis(label="step"), y=Axis(label=label), lines=(*curves,), spans=spans
    )


def _sentence(text: str) -> str:
    return f"{text[:1].upper()}{text[1:]}."
