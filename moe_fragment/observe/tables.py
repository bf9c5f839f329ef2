"""Plain-text tables of a run summary, shared by the terminal and HTML reports."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from moe_fragment.observe.health_rows import health_rows
from moe_fragment.prose import join_names
from moe_fragment.units import format_duration, format_size

TIMES = {
    "compute_s": "compute (s)",
    "local_wait_s": "local wait (s)",
    "wan_wait_s": "WAN wait (s)",
    "wan_hidden_s": "overlap (s)",
}
"""Column heading for each per-cluster timing field of a run summary."""
_OPTIONAL_ROWS: dict[str, tuple[str, Callable[[Any], str]]] = {
    "compile_s": ("time spent compiling, counted as compute", format_duration),
    "uncompiled_regions": ("regions that failed to compile", lambda names: str(len(names))),
    "replica_bytes": ("memory of frozen replicas per cluster (peak)", format_size),
    "replica_age": ("age of frozen replicas in steps (peak)", "{:,.0f}".format),
    "replica_steps": ("outage steps served by frozen replicas", "{:,}".format),
    "masked_steps": ("steps with masked experts", "{:,}".format),
}


@dataclass(frozen=True, kw_only=True)
class TextTable:
    """A table of preformatted strings."""

    caption: str = ""
    headings: tuple[str, ...]
    """Column headings; empty for a table of key-value rows."""
    rows: tuple[tuple[str, ...], ...]
    text_columns: int = 1
    """Number of leading columns that hold text. The remaining columns are numeric and right-aligned."""
    footnote: str = ""
    """A note, such as one about omitted rows, shown below the table."""


def emulated_suffix(emulated: bool) -> str:
    """Return the title suffix that marks results measured over emulated links."""
    return " (emulated links)" if emulated else ""


def overview(summary: Mapping[str, Any]) -> TextTable:
    """Build the overview table: steps, tokens, loss, throughput, traffic, outer steps and events."""
    emulated = emulated_suffix(summary["emulated"])
    wan = {name: sent for name, sent in summary["wan_bytes"].items() if sent}
    outer_steps = [
        ("outer steps / failed / refused", "{merges} / {failed_merges} / {refused_merges}".format(**summary)),
        ("trunk replica distance before sync", format_number(summary["trunk_distance"], "{:.3f}")),
    ]
    codec = [("relative codec error", format_number(summary["codec_error"], "{:.4f}"))]
    every = summary.get("exchange_every")  # missing from older summaries
    residual = format_number(summary["error_feedback_norm"], "{:.3f}")
    if summary.get("replica_exchange"):
        wan = {"trunk and frozen replicas" if name == "trunk" else name: sent for name, sent in wan.items()}
    tokens = f"{summary['tokens']:,}"
    if summary.get("input_tokens", 0) > summary["tokens"]:
        tokens = f"{summary['input_tokens']:,} ({tokens} with a loss)"
    steps = f"{summary['steps']:,}"
    if summary.get("last_step", 0) > summary["steps"]:  # part of the log was lost with a disk
        steps = f"{summary['last_step']:,} ({steps} in the logs)"
    rows = [
        ("clusters", ", ".join(summary["clusters"])),
        ("steps", steps),
        ("tokens", tokens),
        ("final loss", format_number(summary["final_loss"], "{:.4f}")),
        ("evaluation loss", format_number(summary["eval_loss"], "{:.4f}")),
        (f"tokens per second{emulated}", format_number(summary["tokens_per_second"], "{:,.0f}")),
        ("remote fraction of (token, expert) pairs", format_number(summary["remote_fraction"], "{:.1%}")),
        *([("steps with cross-cluster dispatch", f"1 in {every:.0f}")] if every else []),
        ("experts per dispatched token (deduplication)", format_number(summary["dedup_ratio"], "{:.2f}")),
        *((f"WAN payload sent, {name}", format_size(sent)) for name, sent in wan.items()),
        ("WAN payload sent, all", format_size(sum(wan.values()))),
        *(outer_steps if summary["merges"] or summary["failed_merges"] else []),
        *(codec if summary["codec_error"] else []),
        *([("relative error-feedback residual", residual)] if summary["error_feedback_norm"] else []),
        *((label, form(summary[key])) for key, (label, form) in _OPTIONAL_ROWS.items() if summary.get(key)),
        ("steps discarded / skipped", f"{summary['discarded_steps']} / {summary['skipped_steps']}"),
        ("events", str(summary["events"])),
    ]
    return TextTable(caption=f"Run {summary['run']}{emulated}", headings=(), rows=tuple(rows))


def health(summary: Mapping[str, Any]) -> TextTable:
    """Build the table of the run's present health. It has rows only for a `status.report.summary_with_health`."""
    found = summary.get("health")
    if not found:
        return TextTable(headings=(), rows=())
    return TextTable(
        caption=f"Health at step {found['step']:,}",
        headings=(),
        rows=tuple((label, "".join(filter(str.isprintable, text))) for label, text in health_rows(found)),
        text_columns=2,
    )


def time_breakdown(summary: Mapping[str, Any]) -> TextTable:
    """Build the table of compute time, wait times and tokens per cluster."""
    return TextTable(
        caption=f"Time breakdown{emulated_suffix(summary['emulated'])}",
        headings=("cluster", *TIMES.values(), "tokens"),
        rows=tuple(
            (name, *(format_number(stats[field], "{:,.1f}") for field in TIMES), f"{stats['tokens']:,}")
            for name, stats in summary["per_cluster"].items()
        ),
        footnote="Totals of the run. Overlap is transfer time during compute, so it adds no time.",
    )


def stages(summary: Mapping[str, Any]) -> TextTable:
    """Build the table of idle time per pipeline stage. It has no rows without pipeline parallelism."""
    rows = []
    for name, stats in summary["per_cluster"].items():
        bubbles = [format_number(stats.get(field), "{:.1%}") for field in ("bubble", "bubble_expected")]
        for index, stage in enumerate(stats.get("stages", ())):
            waits = [format_number(stage[field], "{:,.1f}") for field in ("idle_s", "wan_wait_s")]
            rows.append((f"{name}, stage {index}", *waits, *(["", ""] if index else bubbles)))
    return TextTable(
        caption=f"Pipeline idle time{emulated_suffix(summary['emulated'])}",
        headings=("pipeline", "idle (s)", "WAN wait (s)", "measured bubble", "ideal bubble"),
        rows=tuple(rows),
    )


def absences(summary: Mapping[str, Any]) -> TextTable:
    """Build the table of cluster outages.

    Each row gives an outage's first and last step. It also shows how many steps out of date the cluster's expert
    weights were when the cluster rejoined.
    """
    rows = []
    for absence in summary["absences"]:
        first, last, experts = absence["first_step"], absence["last_step"], absence["experts_step"]
        if not absence["back"]:
            returned = "has not rejoined"
        elif experts is None:
            returned = "not recorded"
        else:
            returned = f"{last - experts:,} steps old" if experts < last else "up to date"
        rows.append((absence["cluster"], f"{first:,}", f"{last:,}", returned))
    return TextTable(
        caption="Cluster outages",
        headings=("cluster", "from step", "to step", "experts at rejoin"),
        rows=tuple(rows),
    )


def interruptions(summary: Mapping[str, Any]) -> TextTable:
    """Build the table of a run's interruptions.

    Each row is a period in which training waited for a lost cluster, or in which the coordinator was unreachable.
    """
    rows = []
    for wait in summary.get("waits", ()):
        step, continued = wait["step"], wait["continued_from"]
        text = f"waited for {join_names(wait['clusters']) or 'a pipeline stage'}"
        if continued is None:
            text += ", and has not continued"
        elif continued < step:
            text += f", then rolled back to step {continued:,}"
        rows.append(
            (text, f"{step:,}", "unknown" if wait["seconds"] is None else format_duration(wait["seconds"]))
        )
    rows += [
        ("coordinator unreachable", f"{outage['first_step']:,}", format_duration(outage["seconds"]))
        for outage in summary.get("coordinator_outages", ())
    ]
    return TextTable(caption="Interruptions", headings=("event", "step", "duration"), rows=tuple(rows))


def missing(summary: Mapping[str, Any]) -> str:
    """Return a notice about clusters whose logs are missing, or an empty string if none are."""
    names = ", ".join(summary["missing_clusters"])
    if not names:
        return ""
    return f"The logs of {names} are missing. Copy their directories into this run, or open the run in its bucket."


def format_number(value: float | None, form: str) -> str:
    """Format a summary value, showing None as "not measured"."""
    return "not measured" if value is None else form.format(value)
