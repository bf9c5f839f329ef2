"""How a run is getting on: loss, where its time goes, speed, bytes between clusters, and what happened to it.

Charts from `viz.progress`; n bins, C clusters.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

import numpy as np
import pandas as pd

from moe_fragment.observe import STEP_DISCARDED, STEP_SKIPPED, SYNC_FAILED, SYNC_POISONED, SYNC_REFUSED
from moe_fragment.observe.tables import links_made
from moe_fragment.units import format_duration, format_size
from moe_fragment.viz.charts import Axis, Bars, Floats, Line, Lines, Mark, Span, TableChart
from moe_fragment.viz.data.progress import Progress, evaluated, ratio
from moe_fragment.viz.render import palette

LOSS = "loss (nats per token)"
_ROUTINE = ("checkpoint", "evaluation", "stages")
_TROUBLE = (STEP_DISCARDED, STEP_SKIPPED, SYNC_FAILED, SYNC_POISONED, SYNC_REFUSED, "gone", "not_joined")
_RECOVERY = ("resumed", "healed", "joined")
_MARKS = 40
"""Most events that are marked; more would hide the curves."""
_ROWS = 8
"""Most events that are told in words."""
_CARRIES = {
    "dispatch": "rows of tokens to experts (dispatch)",
    "combine": "rows of tokens back from experts (combine)",
    "trunk": "the trunk's sync",
    "heal": "copies for a cluster that came back (heal)",
}
TIMES = {"compute": "compute_s", "local wait": "local_wait_s", "WAN wait": "wan_wait_s"}
"""Parts of a step and the scalars that measure them."""


def loss(
    progress: Progress,
    clusters: Sequence[str],
    chosen: Sequence[int],
    evaluations: pd.DataFrame,
    marks: Sequence[Mark],
    spans: Sequence[Span] = (),
) -> Lines:
    """Training loss of each cluster on its own tokens, and that of the fleet on held-out ones.

    Args:
        progress: what is shown.
        clusters: names.
        chosen: numbers of those that are shown.
        evaluations: as `RunLog.evaluations`.
        marks: events.
        spans: as `absences` gives them.
    """
    loss_nC = ratio(progress.of("losses"), progress.of("learned"))
    loss_nC[progress.there == 0] = np.nan  # a gap, and no mean over what was before
    x = progress.steps.astype(np.float64)
    lines = [
        Line(label=clusters[index], x=x, y=loss_nC[:, index], colour=palette.cluster(index))
        for index in chosen
    ]
    first = x[0] if len(x) else 0.0
    steps, held_out = evaluated(evaluations[evaluations["step"] >= first])
    if len(steps):
        lines.append(Line(label="evaluation", x=steps, y=held_out, colour=palette.INK, points=True))
    shown = tuple(mark for mark in marks if mark.x >= first)
    return Lines(
        title="Loss",
        caption=_fell(progress, chosen, held_out) + (" Dotted: events." if shown else "") + _shaded(spans),
        x=Axis(label="step"),
        y=Axis(label=LOSS),
        lines=tuple(lines),
        marks=shown,
        spans=tuple(spans),
        empty="no step yet",
    )


def absences(progress: Progress, clusters: Sequence[str]) -> tuple[Span, ...]:
    """Times in which the others went on without a cluster, from the last step before to the last one without it.

    Args:
        progress: what is shown, not smooth.
        clusters: names.
    """
    found = []
    for index, name in enumerate(clusters):
        missed = np.flatnonzero(progress.of("absent")[:, index])
        for time in np.split(missed, np.flatnonzero(np.diff(missed) > 1) + 1) if len(missed) else ():
            start = progress.steps[time[0]] - progress.count[time[0]]
            end = progress.steps[time[-1]]
            found.append(Span(start=float(start), end=float(end), label=name, colour=palette.cluster(index)))
    return tuple(found)


def _shaded(spans: Sequence[Span]) -> str:
    return f" Shaded: without {' or '.join(dict.fromkeys(span.label for span in spans))}." if spans else ""


def _fell(progress: Progress, chosen: Sequence[int], held_out: Floats) -> str:
    """A sentence on how far the loss fell, over the clusters that are shown."""
    losses, learned = (progress.of(name)[:, list(chosen)].sum(axis=1) for name in ("losses", "learned"))
    known = losses[learned > 0] / learned[learned > 0]
    if not len(known):
        return ""
    last = f"; {held_out[-1]:.2f} on held-out text" if len(held_out) else ""
    return f"From {known[0]:.2f} to {known[-1]:.2f} on the clusters' own text{last}."


def times(progress: Progress, clusters: Sequence[str], chosen: Sequence[int], *, emulated: bool) -> Bars:
    """Where a step's time goes on each cluster: mean over what is shown; transfers behind computation apart."""
    mean_C = {
        name: ratio(progress.of(name).sum(axis=0), progress.of("recorded").sum(axis=0))[list(chosen)]
        for name in ("step_s", "wan_hidden_s", *TIMES.values())
    }
    parts = {label: np.nan_to_num(mean_C[name]) for label, name in TIMES.items()}
    first = int(progress.steps[0] - progress.count[0]) + 1 if len(progress) else 0
    parts["other"] = np.clip(np.nan_to_num(mean_C["step_s"]) - sum(parts.values()), 0.0, None)
    return Bars(
        title="Time of a step"
        + (f", mean over steps {first:,} to {progress.steps[-1]:,}" if first else "")
        + links_made(emulated),
        caption=spent(parts),
        x=Axis(label="mean per step (s)", span=room(parts.values(), 1.4)),
        names=tuple(clusters[index] for index in chosen) if len(progress) else (),
        parts=tuple((label, seconds, palette.PARTS[label]) for label, seconds in parts.items()),
        texts=tuple(
            f"+ {format_duration(hidden)} hidden" if hidden > 0 else ""
            for hidden in np.nan_to_num(mean_C["wan_hidden_s"])
        ),
        empty="no step yet",
    )


def spent(parts: Mapping[str, Floats]) -> str:
    """A sentence on how much of the time goes to computing and to waiting for other clusters, over all bars."""
    seconds = {label: float(part.sum()) for label, part in parts.items()}
    whole = sum(seconds.values())
    if not whole:
        return ""
    waits = seconds["WAN wait"] / whole
    return f"{seconds['compute'] / whole:.0%} is computing, {waits:.0%} waiting for other clusters."


def room(parts: Iterable[Floats], times: float) -> tuple[float, float] | None:
    """Span from 0 to so many times the longest bar, so that there is place for a text at its end."""
    longest = float(np.max(sum(parts), initial=0.0))
    return (0.0, times * longest) if longest else None


def speed(progress: Progress, spans: Sequence[Span] = (), *, emulated: bool) -> Lines:
    """Tokens per second of the whole fleet; `spans` as `absences` gives them."""
    tokens, seconds = progress.of("tokens").sum(axis=1), progress.elapsed_s
    tokens_per_s = ratio(tokens, seconds)
    return Lines(
        title="Speed of the fleet" + links_made(emulated),
        caption=f"{tokens.sum() / seconds.sum():,.0f} tokens per second in the mean.{_shaded(spans)}"
        if seconds.any()
        else "",
        x=Axis(label="step"),
        y=Axis(label="tokens per second"),
        lines=(
            Line(
                label="tokens per second",
                x=progress.steps.astype(np.float64),
                y=tokens_per_s,
                colour=palette.INK,
            ),
        ),
        spans=tuple(spans),
        empty="no step yet",
    )


def sent(progress: Progress, channels: Sequence[str]) -> Lines:
    """Payload between clusters by what it was for, one on top of the other."""
    per_step_nK = ratio(progress.sent, np.broadcast_to(progress.count[:, None], progress.sent.shape)) / 1e6
    return Lines(
        title="Sent between clusters",
        caption=_most_sent(progress, channels),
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


def _most_sent(progress: Progress, channels: Sequence[str]) -> str:
    sent = progress.sent.sum(axis=0)
    if not sent.any():
        return ""
    most = int(sent.argmax())
    what = _CARRIES.get(channels[most], channels[most])
    return (
        f"{format_size(float(sent.sum() / progress.count.sum()))} per step in the mean, "
        f"{sent[most] / sent.sum():.0%} of it {what}."
    )


def notable(events: pd.DataFrame) -> pd.DataFrame:
    """What is not routine, once where several clusters say the same: `step`, `kind`, `message`, `clusters`."""
    told = events[~events["kind"].isin(_ROUTINE)]
    return (
        told.groupby(["step", "kind", "message"], sort=False)["cluster"]
        .agg(lambda names: ", ".join(dict.fromkeys(names)))
        .rename("clusters")
        .reset_index()
    )


def marks(happened: pd.DataFrame) -> tuple[Mark, ...]:
    """Marks for events as `notable` has them: trouble in red, runs that went on in green."""
    return tuple(
        Mark(x=float(row.step), label=f"step {row.step}: {row.message}", colour=_colour(row.kind))
        for row in happened.tail(_MARKS).itertuples()
    )


def _colour(kind: str) -> str:
    if kind in _TROUBLE:
        return palette.TROUBLE
    return palette.RECOVERY if kind in _RECOVERY else palette.HAPPENED


def told(happened: pd.DataFrame) -> TableChart:
    """A table of the events that `notable` has, the newest first."""
    last = f"; the last {_ROWS} of {len(happened)}" if len(happened) > _ROWS else ""
    newest = happened.iloc[::-1].head(_ROWS)
    return TableChart(
        title=f"Events (dotted lines above{last})",
        headings=("step", "clusters", "what happened"),
        rows=tuple((f"{row.step:,}", row.clusters, row.message) for row in newest.itertuples()),
        widths=(2, 3, 12),
        empty="no event but checkpoints and evaluations",
    )
