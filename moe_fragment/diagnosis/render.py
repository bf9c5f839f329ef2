"""Prints the diagnosis of a run, or the result of rerunning a training step, to the terminal.

Text from the run log is printed literally and is never interpreted as style markup.
"""

from __future__ import annotations

from rich import box
from rich.console import Console
from rich.table import Table
from rich.text import Text

from moe_fragment.diagnosis.evidence import format_steps
from moe_fragment.diagnosis.findings import Diagnosis, Finding
from moe_fragment.diagnosis.replay_comparison import ReplayResult
from moe_fragment.units import format_duration

_MAX_ANOMALIES = 6
_METRIC_LABELS = {"loss": "loss", "grad_norm": "gradient norm", "codec_error": "codec error"}


def headline(finding: Finding) -> str:
    """Format a finding's cause, location and steps as one line."""
    steps = format_steps(finding.first_step, finding.last_step)
    return f"{finding.title}: {', '.join(filter(None, [finding.place, steps]))}"


def detail_rows(finding: Finding) -> list[tuple[str, str]]:
    """Return the details of a finding as (label, text) rows."""
    observed = [f"{format_steps(item.first_step, item.last_step)}: {item.text}" for item in finding.anomalies]
    if len(observed) > _MAX_ANOMALIES:
        observed[_MAX_ANOMALIES - 1 :] = [f"and {len(observed) - _MAX_ANOMALIES + 1} more"]
    parts = {
        "observed": observed or ["no spike so far"],
        "cost": [format_duration(finding.lost_s)] * bool(finding.lost_s),
        "evidence": finding.evidence,
        "ruled out": ["; ".join(finding.ruled_out)] * bool(finding.ruled_out),
        "remedy": [finding.advice],
    }
    return [
        (label * (index == 0), _sanitize(text))
        for label, part in parts.items()
        for index, text in enumerate(part)
    ]


def print_diagnosis(diagnosis: Diagnosis) -> None:
    """Print the findings, most severe first, or a single line for a healthy run."""
    console = Console()
    count = len(diagnosis.findings)
    outcome = {0: "no anomalies", 1: "1 finding"}.get(count, f"{count} findings, most severe first")
    links = ", over emulated links" * diagnosis.emulated
    console.print(Text(_sanitize(f"Run {diagnosis.run}, {diagnosis.steps:,} steps{links}: {outcome}.")))
    for place, finding in enumerate(diagnosis.findings, 1):
        console.print(Text(f"\n{place}. {_sanitize(headline(finding))}", style="bold"))
        table = Table(box=None, show_header=False, padding=(0, 0, 0, 3))
        table.add_column(style="dim", min_width=9, no_wrap=True)
        table.add_column(overflow="fold")
        for label, text in detail_rows(finding):
            table.add_row(label, Text(text))
        console.print(table)
    if diagnosis.unseen:
        console.print(Text("\n" * bool(count) + _sanitize(" ".join(diagnosis.unseen))))
    for warning in diagnosis.warnings:
        console.print(Text(f"Warning: {_sanitize(warning)}", style="yellow"))


def print_replay(replayed: ReplayResult) -> None:
    """Print the original and replayed metrics side by side, followed by the conclusion."""
    console = Console()
    start = f"the checkpoint of step {replayed.from_step}" if replayed.from_step else "the beginning"
    console.print(Text(f"Replay of step {replayed.step} ({replayed.how}), from {start}:"))
    table = Table("step", "metric", "cluster", "run", "replay", "", box=box.SIMPLE_HEAD)
    for item in replayed.numbers:
        location = item.cluster + f", on {item.computed_by}" * (item.computed_by != item.cluster)
        was, now = ("none" if value is None else f"{value:.6g}" for value in (item.was, item.now))
        table.add_row(
            str(item.step),
            _METRIC_LABELS[item.what],
            Text(_sanitize(location)),
            was,
            now,
            "differs" * item.differs,
        )
    console.print(table)
    console.print(Text(_sanitize(f"{replayed.verdict} The replay's log is in {replayed.directory}.")))


def _sanitize(text: str) -> str:
    """Replace unprintable characters, which a terminal could interpret as control sequences."""
    return "".join(letter if letter.isprintable() else " " for letter in text)
