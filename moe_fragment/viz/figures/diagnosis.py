"""A diagnosis in charts: what was seen, and the evidence that tells one cause from another."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import pandas as pd

from moe_fragment.diagnosis import Finding
from moe_fragment.diagnosis.anomalies import loads, starved
from moe_fragment.diagnosis.detectors import recomputations
from moe_fragment.diagnosis.evidence import Evidence, span
from moe_fragment.diagnosis.render import headline, lines
from moe_fragment.viz.charts import Axis, Line, Lines, Span, TableChart, floats
from moe_fragment.viz.render import palette

_MOST_POINTS, _MOST_LINES = 2000, 6
_SCALARS = {
    "loss": ("Loss of each cluster", "loss (nats per token)"),
    "grad_norm": ("Gradient norm", "norm before clipping"),
    "step_s": ("Time of a step", "time (s)"),
    "tokens": ("Tokens that each cluster trains on", "tokens in a step"),
    "trunk_distance": ("Distance between trunk copies", "distance (part of their norm)"),
    "data_surprise": ("How unlike its earlier text a cluster's is", "surprise (nats per pair of tokens)"),
    "data_order": ("How much better than chance neighbouring tokens fit", "order (nats per pair of tokens)"),
    "applied_learning_rate": ("Learning rate that the optimizers had", "learning rate"),
    "codec_error": ("What the codec lost", "error (part of the L2 norm)"),
    "trunk_behind": ("Merges that a push had missed", "merges"),
    "read_s": ("Time for reading the text", "time (s)"),
    "compute_s": ("Time in which a cluster computes", "time (s)"),
}
_SEEN = {"norm": "grad_norm", "slow": "step_s", "little": "tokens"}
"""Scalar in which a kind of anomaly shows, if not in the loss."""
_TELLS = {
    "bad_data": "data_surprise",
    "wrong_rate": "applied_learning_rate",
    "raised_rate": "applied_learning_rate",
    "coarse_codec": "codec_error",
    "stale_merge": "trunk_behind",
    "harmful_merge": "trunk_distance",
    "lost_cluster": "tokens",
    "slow_disk": "read_s",
    "slow_host": "compute_s",
    "failing_link": "step_s",
}
"""Scalar that gives a cause away."""


def scalar(evidence: Evidence, name: str, findings: Sequence[Finding], caption: str = "") -> Lines:
    """A scalar of each cluster, shaded where the findings' causes were at work."""
    title, label = _SCALARS[name]
    return _lines(title, label, evidence.table(name), findings, caption, _cluster_colour(evidence))


def seen(evidence: Evidence, finding: Finding) -> Lines:
    """What a finding explains."""
    first = finding.anomalies[0] if finding.anomalies else None
    caption = _sentence(f"{span(first.first_step, first.last_step)}: {first.text}") if first else ""
    return scalar(evidence, _SEEN.get(first.kind, "loss") if first else "loss", [finding], caption)


def telling(evidence: Evidence, finding: Finding) -> Lines:
    """The evidence for a finding."""
    caption = _sentence(finding.evidence[0]) if finding.evidence else ""
    if finding.cause == "slow_link":
        return _lines(*_links(evidence), [finding], caption, lambda at, _: palette.link(at))
    if finding.cause == "wrong_arithmetic":
        return _lines(*_recomputed(evidence), [finding], caption, _cluster_colour(evidence), points=True)
    if finding.cause == "starved_expert":
        return _lines(*_loads(evidence), [finding], caption, lambda at, _: palette.run(at))
    if finding.cause == "bad_data" and not finding.anomalies:
        return scalar(evidence, "data_order", [finding], caption)
    return scalar(evidence, _TELLS.get(finding.cause, "grad_norm"), [finding], caption)


def words(finding: Finding, number: int) -> TableChart:
    """All about one finding."""
    headings = ("likely cause", headline(finding))
    return TableChart(title=f"Finding {number}", headings=headings, rows=(*lines(finding),), widths=(1, 8))


def overview(findings: Sequence[Finding], unseen: Sequence[str]) -> TableChart:
    """All findings, the gravest first."""
    return TableChart(
        title="Findings",
        caption=" ".join(unseen),
        headings=("likely cause", "where", "when", "what was seen"),
        rows=tuple(
            (
                each.title,
                each.place or "everywhere",
                span(each.first_step, each.last_step),
                each.anomalies[0].text if each.anomalies else "no spike",
            )
            for each in findings
        ),
        widths=(3, 2.5, 2, 5),
        empty="nothing unusual",
    )


def _links(evidence: Evidence) -> tuple[str, str, pd.DataFrame]:
    ways = {
        f"{source} to {target}": seconds
        for index, source in enumerate(evidence.log.clusters)
        for target, seconds in evidence.table(f"link_{index}_s").items()
        if target != source
    }
    slowest = sorted(ways, key=lambda way: -ways[way].sum())[:_MOST_LINES]
    return "From the first byte of messages to their last", "time in a step (s)", pd.DataFrame(ways)[slowest]


def _recomputed(evidence: Evidence) -> tuple[str, str, pd.DataFrame]:
    ranks: dict[str, dict[int, float]] = {}
    for step, losses, _ in recomputations(evidence):
        for (cluster, rank), loss in losses.items():
            ranks.setdefault(f"{cluster}, rank {rank}", {})[step] = loss
    table = pd.DataFrame(ranks).sort_index()
    furthest = table.sub(table.median(axis=1), axis=0).abs().max().nlargest(_MOST_LINES).index
    return "The same sequence on every rank", "loss (nats per token)", table[furthest]


def _loads(evidence: Evidence) -> tuple[str, str, pd.DataFrame]:
    layer = min(starved(evidence), default=(0, 0, 0))[1]
    load = loads(evidence, layer)
    shares = load.div(load.mean(axis=1), axis=0).rename(columns="expert {}".format)
    least = shares.iloc[-1].nsmallest(_MOST_LINES).index
    return f"The least busy experts of MoE layer {layer}", "tokens (even shares)", shares[least]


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
    for at, (name, column) in enumerate(table.items()):
        own = column.dropna()
        if len(own) > _MOST_POINTS:  # the highest of each part, so that no spike is lost
            own = own[own.groupby(pd.RangeIndex(len(own)) * _MOST_POINTS // len(own)).idxmax()]
        if len(own):
            x, y = floats(own.index), floats(own)
            curves.append(Line(label=str(name), x=x, y=y, colour=colour(at, str(name)), points=points))
    spans = tuple(
        Span(start=each.first_step - 0.5, end=each.last_step + 0.5, label=each.title, colour=palette.TROUBLE)
        for each in findings
    )
    return Lines(
        title=title, caption=caption, x=Axis(label="step"), y=Axis(label=label), lines=(*curves,), spans=spans
    )


def _sentence(text: str) -> str:
    return f"{text[:1].upper()}{text[1:]}."
