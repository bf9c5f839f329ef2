"""Summarizes the records of the current commit: `python -m tests.records.report DIRECTORY PIECE ...`.

The exit code is 0 only if no test of the pieces has failed or is still to be run.
"""

from __future__ import annotations

import argparse
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from tests.records.store import FAILED, PASSED, SKIPPED, PieceRecords, Record, Revision

_ROW = "{:<12}{:>8}{:>8}{:>9}{:>9}{:>11}{:>10}"


@dataclass(frozen=True)
class Summary:
    """The state of one piece, or of several together."""

    name: str
    latest: list[Record]
    """The last record of each test."""
    not_run: int | None
    """The number of tests without a record, or None if the piece has never been collected."""
    recovered: list[Record]
    """The failures of tests that have passed since."""

    @classmethod
    def read(cls, records: PieceRecords) -> Summary:
        """Summarize a piece. Results from before a change of the dependencies do not count."""
        history = records.read()
        history = [record for record in history if record.environment == history[-1].environment]
        latest = {record.test: record for record in history}
        tests = records.read_tests()
        failures = [record for record in history if record.result == FAILED]
        return cls(
            name=records.piece,
            latest=list(latest.values()),
            not_run=None if tests is None else len(set(tests) - set(latest)),
            recovered=[record for record in failures if latest[record.test].result == PASSED],
        )

    @classmethod
    def combine(cls, pieces: Sequence[Summary]) -> Summary:
        """Add up several pieces."""
        counts = [piece.not_run for piece in pieces if piece.not_run is not None]
        return cls(
            name="total",
            latest=[record for piece in pieces for record in piece.latest],
            not_run=sum(counts) if len(counts) == len(pieces) else None,
            recovered=[record for piece in pieces for record in piece.recovered],
        )

    @property
    def failed(self) -> list[Record]:
        """The tests that failed when they last ran."""
        return [record for record in self.latest if record.result == FAILED]

    def format_row(self) -> str:
        """Return the counts and the summed times as a row of the table."""
        counts = Counter(record.result for record in self.latest)
        return _ROW.format(
            self.name,
            counts[PASSED],
            counts[FAILED],
            counts[SKIPPED],
            "unknown" if self.not_run is None else self.not_run,
            f"{sum(record.wall_s for record in self.latest) / 60:.1f}",
            f"{sum(record.cpu_s for record in self.latest) / 60:.1f}",
        )


def format_report(pieces: Sequence[Summary], total: Summary, slowest: int) -> Iterator[str]:
    """Yield the lines of the table, the slowest tests and the failures."""
    yield _ROW.format("piece", "passed", "failed", "skipped", "not run", "wall, min", "CPU, min")
    for summary in (*pieces, total):
        yield summary.format_row()
    if total.latest and slowest:
        yield "\nSlowest tests (wall, CPU):"
        for record in sorted(total.latest, key=lambda record: -record.wall_s)[:slowest]:
            yield f"{record.wall_s:7.1f} s {record.cpu_s:7.1f} s  {record.test}"
    for title, records in (("Failed, and passed later:", total.recovered), ("Failed:", total.failed)):
        if records:
            yield f"\n{title}"
        for record in records:
            yield f"  {record.test}\n    logs: {record.logs}"


def main(arguments: Sequence[str] | None = None) -> int:
    """Print the report for the tree in the working directory, and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path, help="the directory that was passed to pytest as --records")
    parser.add_argument("pieces", nargs="+", help="the pieces to include")
    parser.add_argument("--slowest", type=int, default=10, help="how many of the slowest tests to list")
    options = parser.parse_args(arguments)
    revision = Revision.read(Path.cwd())
    pieces = [Summary.read(PieceRecords(options.directory, revision, name)) for name in options.pieces]
    total = Summary.combine(pieces)
    title = f"Tests on {revision}"
    if not revision.is_clean:
        title += ": the last run of each piece, which proves nothing about a commit"
    sys.stdout.write("\n".join([title, *format_report(pieces, total, options.slowest), ""]))
    return 0 if total.not_run == 0 and not total.failed else 1


if __name__ == "__main__":
    sys.exit(main())
