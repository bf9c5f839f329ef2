"""Formats a run's status for a terminal."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from moe_fragment.observe.health_rows import backup_rows, remaining_rows, step_time_rows, training_rows
from moe_fragment.prose import join_names
from moe_fragment.status.samples import render_samples
from moe_fragment.units import format_duration

_HEADINGS = ("cluster", "state", "step", "last step", "loss", "tokens/s", "checkpoint")
_EVALUATIONS_PER_LINE = 5
_SHOWN_EVALUATIONS = 10


def render_status(status: Mapping[str, Any]) -> str:
    """Return the result of `fleet_status` as plain text."""
    clusters, headline = status["clusters"], f"{status['run']}: {status['state']}"
    if absent := [cluster["name"] for cluster in clusters if cluster["state"] == "absent"]:
        headline += f" {'for' if status['state'] == 'waiting' else 'without'} {join_names(absent)}"
    if not clusters:
        return headline
    rows = [
        (
            cluster["name"],
            cluster["state"],
            _number(cluster["step"], ",d"),
            "-" if cluster["step_age_s"] is None else _ago(cluster["step_age_s"]),
            _number(cluster["loss"], ".4f"),
            _number(cluster["tokens_per_s"], ",.0f"),
            _number(cluster["checkpoint_step"], ",d"),
        )
        for cluster in clusters
    ]
    lines = [headline, *_table([*_facts(status)], 2), "", *_table([_HEADINGS, *rows], 2)]
    unseen = [cluster for cluster in clusters if cluster["step"] is None and cluster["state"] != "absent"]
    if unseen:
        names = join_names(cluster["name"] for cluster in unseen)
        lines += ["", f"There is no log of {names} here. The figures above cover only the other clusters."]
    lines += render_samples(status.get("samples", []))
    return "\n".join(lines)


def _facts(status: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    step, total, remote = status["step"], status["total_steps"], status["remote_storage"]
    yield "step", f"{step:,} of {total:,} ({100 * step // total} %)" if total else f"{step:,}"
    loss = _number(status["loss"], ".4f")
    if evaluation := status["evaluation"]:
        loss += f" (evaluation at step {evaluation['step']:,}: {_number(evaluation['loss'], '.4f')})"
    yield "loss", loss
    for number, line in enumerate(_history(status.get("evaluations", []))):
        yield "" if number else "validation loss", line
    yield from training_rows(status)
    if stop := status.get("early_stop"):
        yield "end", stop["message"]
    if untrained := status.get("untrained"):
        yield "data", str(untrained["message"])
    if status["tokens_per_s"]:
        suffix = " (emulated links)" if status["emulated"] else ""
        yield "throughput", f"{status['tokens_per_s']:,.0f} tokens/s{suffix}"
    yield from step_time_rows(status)
    yield from remaining_rows(status)
    if remote is None or remote["address"] != status["location"]:
        yield "safe checkpoint", _checkpoint(status["checkpoint"])
    if remote is not None:
        label = "safe checkpoint" if remote["address"] == status["location"] else "uploaded"
        protection = "" if remote["encrypted"] else " (NOT ENCRYPTED)"
        yield label, f"{_checkpoint(remote['checkpoint'])}, in {remote['address']}{protection}"
    yield from backup_rows(status)
    if (best := status.get("best")) and len(status["evaluations"]) != 1:
        doubt = f" (not confirmed for {join_names(names)})" if (names := best["unconfirmed"]) else ""
        yield (
            "best checkpoint",
            f"step {best['step']:,}, validation {best['metric']} {best['value']:.4f}{doubt}",
        )
    for entry in status.get("unhealthy", [])[-1:]:
        yield "NOT HEALTHY", f"step {entry['step']:,} on {entry['cluster']}: {entry['reason']}"
    if status.get("problem"):
        yield "cannot resume", status["problem"]
    for number, entry in enumerate(reversed(status.get("restorable", []))):
        yield "" if number else "restorable", _restorable(entry)


def _history(evaluations: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return the lines that list the latest evaluations. A single one stands beside the training loss already."""
    if len(evaluations) < 2:
        return []
    cells = [f"{_number(row['loss'], '.4f')} at {row['step']:,}" for row in evaluations[-_SHOWN_EVALUATIONS:]]
    starts = range(0, len(cells), _EVALUATIONS_PER_LINE)
    lines = [", ".join(cells[start : start + _EVALUATIONS_PER_LINE]) for start in starts]
    if omitted := len(evaluations) - len(cells):
        lines.append(f"and {omitted:,} earlier, which --json lists")
    return lines


def _restorable(entry: Mapping[str, Any]) -> str:
    notes = ["set aside"] if entry["rolled_back"] else []
    if entry.get("diverged"):
        notes.append("diverged")
    if entry["unconfirmed"]:
        notes.append(f"not confirmed for {join_names(entry['unconfirmed'])}")
    for cluster, step in entry["stale_experts"].items():
        notes.append(
            f"{cluster}'s experts are from step {step:,}" if step else f"{cluster}'s experts are untrained"
        )
    return f"{entry['step']:,} ({'; '.join(notes)})" if notes else f"{entry['step']:,}"


def _checkpoint(checkpoint: Mapping[str, Any] | None) -> str:
    if checkpoint is None:
        return "none"
    doubt = f" (not confirmed for {join_names(names)})" if (names := checkpoint["unconfirmed"]) else ""
    return f"step {checkpoint['step']:,}, saved {_ago(checkpoint['age_s'])}{doubt}"


def _ago(age_s: float) -> str:
    return f"{format_duration(round(age_s))} ago"


def _number(value: float | None, spec: str) -> str:
    return "-" if value is None else format(value, spec)


def _table(rows: Sequence[Sequence[str]], text_columns: int) -> list[str]:
    """Align the first `text_columns` to the left and the others to the right, and remove control characters."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    cells = (
        [cell.ljust(widths[i]) if i < text_columns else cell.rjust(widths[i]) for i, cell in enumerate(row)]
        for row in rows
    )
    return ["".join(filter(str.isprintable, "  ".join(["", *row]))).rstrip() for row in cells]
