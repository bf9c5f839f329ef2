"""A diagnosis and a replay for a terminal. What a log says is printed as text, never as markup."""

from __future__ import annotations

from rich import box
from rich.console import Console
from rich.table import Table
from rich.text import Text

from moe_fragment.diagnosis.evidence import span
from moe_fragment.diagnosis.findings import Diagnosis, Finding
from moe_fragment.diagnosis.replay_comparison import Replayed
from moe_fragment.units import format_duration

_MOST_ANOMALIES = 6
_NUMBERS = {"loss": "loss", "grad_norm": "gradient norm", "codec_error": "codec error"}


def headline(finding: Finding) -> str:
    """Cause, place and steps."""
    return f"{finding.title}: {', '.join(filter(None, [finding.place, span(finding.first_step, finding.last_step)]))}"


def lines(finding: Finding) -> list[tuple[str, str]]:
    """All about a finding, as labels and sentences."""
    seen = [f"{span(each.first_step, each.last_step)}: {each.text}" for each in finding.anomalies]
    if len(seen) > _MOST_ANOMALIES:
        seen[_MOST_ANOMALIES - 1 :] = [f"and {len(seen) - _MOST_ANOMALIES + 1} more"]
    parts = {
        "seen": seen or ["no spike has come of it"],
        "cost": [format_duration(finding.lost_s)] * bool(finding.lost_s),
        "evidence": finding.evidence,
        "ruled out": ["; ".join(finding.ruled_out)] * bool(finding.ruled_out),
        "to do": [finding.advice],
    }
    return [
        (label * (at == 0), _plain(said)) for label, part in parts.items() for at, said in enumerate(part)
    ]


def print_diagnosis(diagnosis: Diagnosis, console: Console | None = None) -> None:
    """The gravest finding first; one line for a healthy run."""
    console = console or Console()
    count = len(diagnosis.findings)
    found = {0: "nothing unusual", 1: "1 finding"}.get(count, f"{count} findings, the gravest first")
    links = ", over emulated links" * diagnosis.emulated
    console.print(Text(_plain(f"Run {diagnosis.run}, {diagnosis.steps:,} steps{links}: {found}.")))
    for place, finding in enumerate(diagnosis.findings, 1):
        console.print(Text(f"\n{place}. {_plain(headline(finding))}", style="bold"))
        table = Table(box=None, show_header=False, padding=(0, 0, 0, 3))
        table.add_column(style="dim", min_width=9, no_wrap=True)
        table.add_column(overflow="fold")
        for label, said in lines(finding):
            table.add_row(label, Text(said))
        console.print(table)
    if diagnosis.unseen:
        console.print(Text("\n" * bool(count) + _plain(" ".join(diagnosis.unseen))))


def print_replay(replayed: Replayed, console: Console | None = None) -> None:
    """The numbers of both, and what follows."""
    console = console or Console()
    start = f"the checkpoint of step {replayed.from_step}" if replayed.from_step else "the beginning"
    console.print(Text(f"Step {replayed.step} again ({replayed.how}), from {start}:"))
    table = Table("step", "what", "cluster", "run", "replay", "", box=box.SIMPLE_HEAD)
    for each in replayed.numbers:
        whose = each.cluster + f", on {each.computed_by}" * (each.computed_by != each.cluster)
        was, now = ("none" if value is None else f"{value:.6g}" for value in (each.was, each.now))
        table.add_row(
            str(each.step), _NUMBERS[each.what], Text(_plain(whose)), was, now, "differs" * each.differs
        )
    console.print(table)
    console.print(Text(_plain(f"{replayed.verdict} The replay's log is in {replayed.directory}.")))


def _plain(text: str) -> str:
    """Without what a terminal would take for commands."""
    return "".join(letter if letter.isprintable() else " " for letter in text)
