"""Formats a run's health for `status`, the reports and the live view. `status.fleet_status` documents the keys."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from moe_fragment.observe.step_time import PARTS
from moe_fragment.prose import join_names
from moe_fragment.units import format_duration

Row = tuple[str, str]
"""A label and a text. The label is empty if the row continues the previous one."""
_SOURCES_PER_ROW = 4
_PARTS_PER_ROW = 4
_SMALLEST_SHARE = 0.005
"""Parts of a step that would read 0 % are not shown."""


def health_rows(health: Mapping[str, Any]) -> tuple[Row, ...]:
    """Return a row for everything that is known."""
    return (*training_rows(health), *step_time_rows(health), *remaining_rows(health), *backup_rows(health))


def training_rows(health: Mapping[str, Any]) -> Iterator[Row]:
    """Describe the validation loss per source, the experts' load and MFU."""
    if len(sources := health.get("sources") or {}) > 1:
        cells = [
            f"{name} {'not finite' if loss is None else f'{loss:.4f}'}" for name, loss in sources.items()
        ]
        starts = range(0, len(cells), _SOURCES_PER_ROW)
        lines = [", ".join(cells[start : start + _SOURCES_PER_ROW]) for start in starts]
        lines[-1] += f" (evaluation at step {health['evaluation']['step']:,})"
        yield from _labelled("loss by source", lines)
    if experts := health.get("experts"):
        yield "experts", "{dead:,} of {total:,} dead, {overloaded:,} overloaded".format(**experts)
    if health.get("mfu"):
        yield "MFU", f"{100 * health['mfu']:.1f} %"


def step_time_rows(health: Mapping[str, Any]) -> Iterator[Row]:
    """Describe each cluster's recent step time, and its parts from the largest to the smallest."""
    if compiling := health.get("compiling"):
        yield "compiling", f"on {join_names(compiling)}; this can take minutes"
    clusters = health.get("step_time") or {}
    yield from _labelled(
        "step time", (line for name, times in clusters.items() for line in _step_time_lines(name, times))
    )


def remaining_rows(health: Mapping[str, Any]) -> Iterator[Row]:
    """Describe the time and the money that the rest of the run will take."""
    if health["time_left_s"]:
        suffix = "" if health["state"] == "training" else ", once training continues"
        yield "time left", f"about {format_duration(max(1, round(health['time_left_s'])))}{suffix}"
    if cost := health.get("cost_left"):
        yield from _labelled("cost to finish", _cost_lines(cost))


def backup_rows(health: Mapping[str, Any]) -> Iterator[Row]:
    """Describe the newest expert backup of each cluster."""
    backups = health.get("backups") or {}
    return _labelled("expert backups", (f"{name}: {_backup(backup)}" for name, backup in backups.items()))


def _labelled(label: str, lines: Iterable[str]) -> Iterator[Row]:
    for number, line in enumerate(lines):
        yield "" if number else label, line


def _step_time_lines(cluster: str, times: Mapping[str, Any]) -> Iterator[str]:
    step_s = times["step_s"]
    gap_s = times["between_steps_s"] or 0.0
    gap = f", and {format_duration(gap_s)} between steps" if gap_s >= _SMALLEST_SHARE * step_s else ""
    yield f"{cluster}: {format_duration(step_s)}{gap}"
    shares = {label: times["parts"].get(key, 0.0) / step_s for label, key in PARTS.items()}
    cells = [
        f"{label} {100 * share:.0f} %"
        for label, share in sorted(shares.items(), key=lambda item: -item[1])
        if share > _SMALLEST_SHARE
    ]
    for start in range(0, len(cells), _PARTS_PER_ROW):
        yield "  " + ", ".join(cells[start : start + _PARTS_PER_ROW])


def _cost_lines(cost: Mapping[str, Any]) -> Iterator[str]:
    total = f"about {_usd(cost['usd'])} USD"
    if cost["rent_usd"] and cost["traffic_usd"]:
        yield f"{total}: {_usd(cost['rent_usd'])} for rent and {_usd(cost['traffic_usd'])} for traffic"
    else:
        yield f"{total} for {'rent' if cost['rent_usd'] else 'traffic'}"
    if cost["catalogue_priced"]:
        yield f"with the lowest listed rent for {join_names(cost['catalogue_priced'])}"
    if cost["unpriced"]:
        yield f"plus rent at an unknown price for {join_names(cost['unpriced'])}"


def _usd(amount: float) -> str:
    return f"{amount:,.0f}" if amount >= 100 else f"{amount:.2f}"


def _backup(backup: Mapping[str, Any] | None) -> str:
    if backup is None:
        return "none"
    holder = backup["holder"] + (" (absent)" if backup["holder_absent"] else "")
    text = f"step {backup['step']:,} on {holder}, received {format_duration(round(backup['age_s']))} ago"
    if behind := backup["steps_behind"]:
        text += f", {behind:,} {'step' if behind == 1 else 'steps'} behind"
    return text
