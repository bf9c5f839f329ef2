"""Charts of training progress: loss, step time, throughput, traffic and events. Shapes: n bins, C clusters."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

import numpy as np
import pandas as pd

from moe_fragment.observe import STEP_DISCARDED, STEP_SKIPPED, SYNC_FAILED, SYNC_POISONED, SYNC_REFUSED
from moe_fragment.observe.layout import COORDINATOR_OUTAGE, GONE, MASKED, PEER_RESTORED, REPLICAS, WAITING
from moe_fragment.observe.step_time import COMPUTE, OTHER, PARTS, WAITS, WAN_WAIT, Phase
from moe_fragment.observe.tables import emulated_suffix
from moe_fragment.units import format_duration, format_size
from moe_fragment.viz.charts import Axis, Bars, Floats, Line, Lines, Mark, TableChart, floats
from moe_fragment.viz.data.progress import Progress, evaluation_curve, ratio
from moe_fragment.viz.render import palette

LOSS = "loss (nats per token)"
_ROUTINE = ("checkpoint", "evaluation", "samples", "stages", "uploaded")
_FAILURES = (
    STEP_DISCARDED,
    STEP_SKIPPED,
    SYNC_FAILED,
    SYNC_POISONED,
    SYNC_REFUSED,
    GONE,
    MASKED,
    WAITING,
    COORDINATOR_OUTAGE,
    "not_joined",
)
_RECOVERY = ("resumed", "healed", "joined", PEER_RESTORED, REPLICAS)
_MAX_MARKS = 40
"""Maximum number of event markers; more would hide the curves."""
_MAX_ROWS = 8
"""Maximum number of rows in the event table."""
_SHORT_NAMES_CHARS = 26
"""The event table widens its column of cluster names if an entry is longer than this."""
_CHANNEL_LABELS = {
    "dispatch": "token dispatch",
    "combine": "token combine",
    "trunk": "trunk sync",
    "heal": "expert backups and state for rejoining clusters (heal)",
}
TIMES = {COMPUTE: PARTS[COMPUTE], **WAITS}
"""The logged metric behind each component of the step time, without the phases of compute."""
_WORK = {**{phase.label: phase.value for phase in Phase}, COMPUTE: "unsplit_s"}


def loss(
    progress: Progress,
    clusters: Sequence[str],
    selected: Sequence[int],
    evaluations: pd.DataFrame,
    marks: Sequence[Mark],
) -> Lines:
    """Plot the training loss of the `selected` clusters and the fleet's evaluation loss, with events."""
    loss_nC = ratio(progress.metric("losses"), progress.metric("learned"))
    loss_nC[progress.presence == 0] = np.nan  # show outages as gaps despite smoothing
    x = progress.steps.astype(np.float64)
    lines = [
        Line(label=clusters[index], x=x, y=loss_nC[:, index], colour=palette.cluster(index))
        for index in selected
    ]
    first = x[0] if len(x) else 0.0
    steps, held_out = evaluation_curve(evaluations[evaluations["step"] >= first])
    if len(steps):
        lines.append(Line(label="evaluation", x=steps, y=held_out, colour=palette.INK, points=True))
    shown = tuple(mark for mark in marks if mark.x >= first)
    return Lines(
        title="Loss",
        caption=_loss_caption(progress, selected, held_out) + (" Dotted: events." if shown else ""),
        x=Axis(label="step"),
        y=Axis(label=LOSS),
        lines=tuple(lines),
        marks=shown,
        empty="no step yet",
    )


def _loss_caption(progress: Progress, selected: Sequence[int], held_out: Floats) -> str:
    """Return a caption with the first and last loss of the selected clusters."""
    losses, learned = (progress.metric(name)[:, list(selected)].sum(axis=1) for name in ("losses", "learned"))
    known = losses[learned > 0] / learned[learned > 0]
    if not len(known):
        return ""
    last = f"; {held_out[-1]:.2f} on held-out text" if len(held_out) else ""
    return f"Training loss went from {known[0]:.2f} to {known[-1]:.2f}{last}."


def step_times(
    progress: Progress, clusters: Sequence[str], selected: Sequence[int], *, emulated: bool
) -> Bars:
    """Plot each selected cluster's mean step time, split into its phases, waits and other time.

    A label beside each bar gives the communication time that overlapped with compute.
    """
    mean_C = {
        name: ratio(progress.metric(name).sum(axis=0), progress.metric("recorded").sum(axis=0))[
            list(selected)
        ]
        for name in ("step_s", "wan_hidden_s", *_WORK.values(), *WAITS.values())
    }
    parts = {label: np.nan_to_num(mean_C[name]) for label, name in {**_WORK, **WAITS}.items()}
    parts = {label: seconds for label, seconds in parts.items() if label in WAITS or seconds.any()}
    first = int(progress.steps[0] - progress.count[0]) + 1 if len(progress) else 0
    parts[OTHER] = np.clip(np.nan_to_num(mean_C["step_s"]) - sum(parts.values()), 0.0, None)
    return Bars(
        title="Step time"
        + (f", mean over steps {first:,} to {progress.steps[-1]:,}" if first else "")
        + emulated_suffix(emulated),
        caption=_time_caption(parts),
        x=Axis(label="mean per step (s)", span=bar_limits(parts.values(), 1.4)),
        names=tuple(clusters[index] for index in selected) if len(progress) else (),
        parts=tuple((label, seconds, palette.PARTS[label]) for label, seconds in parts.items()),
        texts=tuple(
            f"+ {format_duration(hidden)} overlap" if hidden > 0 else ""
            for hidden in np.nan_to_num(mean_C["wan_hidden_s"])
        ),
        empty="no step yet",
    )


def _time_caption(parts: Mapping[str, Floats]) -> str:
    """Return a caption with the overall fractions of time spent computing and waiting for other clusters."""
    seconds = {label: float(part.sum()) for label, part in parts.items()}
    total = sum(seconds.values())
    if not total:
        return ""
    compute = sum(seconds.get(label, 0.0) for label in _WORK) / total
    waits = seconds[WAN_WAIT] / total
    return f"{compute:.0%} compute, {waits:.0%} waiting for other clusters."


def bar_limits(parts: Iterable[Floats], factor: float) -> tuple[float, float] | None:
    """Return the (min, max) limits of the value axis of a stacked bar chart.

    The axis runs from 0 to `factor` times the longest bar. A `factor` above 1 leaves room for labels beside the bars.
    """
    longest = float(np.max(sum(parts), initial=0.0))
    return (0.0, factor * longest) if longest else None


def throughput(progress: Progress, *, emulated: bool) -> Lines:
    """Plot the fleet's throughput in tokens per second."""
    tokens = progress.metric("input_tokens").sum(axis=1)
    seconds = progress.elapsed_s
    tokens_per_s = ratio(tokens, seconds)
    return Lines(
        title="Throughput" + emulated_suffix(emulated),
        caption=f"{tokens.sum() / seconds.sum():,.0f} tokens per second on average." if seconds.any() else "",
        x=Axis(label="step"),
        y=Axis(label="tokens per second"),
        lines=(
            Line(label="tokens per second", x=floats(progress.steps), y=tokens_per_s, colour=palette.INK),
        ),
        empty="no step yet",
    )


def sent(progress: Progress, channels: Sequence[str], labels: Mapping[str, str] | None = None) -> Lines:
    """Plot cross-cluster traffic per step, stacked by traffic type.

    `channels` names the traffic types, such as "dispatch". `labels` maps these names to custom descriptions for the
    chart's caption.
    """
    per_step_nK = ratio(progress.sent, np.broadcast_to(progress.count[:, None], progress.sent.shape)) / 1e6
    return Lines(
        title="Cross-cluster traffic",
        caption=_traffic_caption(progress, channels, {**_CHANNEL_LABELS, **(labels or {})}),
        x=Axis(label="step"),
        y=Axis(label="payload per step (MB)"),
        lines=tuple(
            Line(
                label=name,
                x=progress.steps.astype(np.float64),
                y=per_step_nK[:, channel],
                colour=palette.CHANNELS.get(name, palette.GREY),
            )
            for channel, name in enumerate(channels)
            if progress.sent[:, channel].any()
        ),
        stacked=True,
        empty="nothing was sent yet",
    )


def _traffic_caption(progress: Progress, channels: Sequence[str], labels: Mapping[str, str]) -> str:
    sent = progress.sent.sum(axis=0)
    if not sent.any():
        return ""
    largest = int(sent.argmax())
    label = labels.get(channels[largest], channels[largest])
    return (
        f"{format_size(float(sent.sum() / progress.count.sum()))} per step on average, "
        f"{sent[largest] / sent.sum():.0%} of it {label}."
    )


def notable(events: pd.DataFrame) -> pd.DataFrame:
    """Return a table of events without routine ones, such as checkpoints and evaluations.

    The columns are `step`, `kind`, `message` and `clusters`. An event that several clusters logged appears once.
    """
    kept = events[~events["kind"].isin(_ROUTINE)]
    return (
        kept.groupby(["step", "kind", "message"], sort=False)["cluster"]
        .agg(lambda names: ", ".join(dict.fromkeys(names)))
        .rename("clusters")
        .reset_index()
    )


def marks(events: pd.DataFrame) -> tuple[Mark, ...]:
    """Return chart markers for the events that `notable` selected: red for failures and green for recoveries."""
    return tuple(
        Mark(x=float(row.step), label=f"step {row.step}: {row.message}", colour=_colour(row.kind))
        for row in events.tail(_MAX_MARKS).itertuples()
    )


def _colour(kind: str) -> str:
    if kind in _FAILURES:
        return palette.FAILURE
    return palette.RECOVERY if kind in _RECOVERY else palette.OTHER_EVENT


def event_table(events: pd.DataFrame) -> TableChart:
    """Build a table of a run's latest events, newest first.

    `events` must come from `notable()`, which drops routine events such as checkpoints.
    """
    last = f"; the last {_MAX_ROWS} of {len(events)}" if len(events) > _MAX_ROWS else ""
    newest = events.iloc[::-1].head(_MAX_ROWS)
    many_names = any(len(names) > _SHORT_NAMES_CHARS for names in newest["clusters"])
    return TableChart(
        title=f"Events (dotted lines above{last})",
        headings=("step", "clusters", "event"),
        rows=tuple((f"{row.step:,}", row.clusters, row.message) for row in newest.itertuples()),
        widths=(1, 6, 10) if many_names else (2, 3, 12),
        empty="no events except checkpoints and evaluations",
    )
