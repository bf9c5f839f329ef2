"""The files that hold the records of one commit.

```text
COMMIT/PIECE.jsonl      one line for each finished test; the last line of a test counts
COMMIT/PIECE.tests      the IDs of all tests in the piece
COMMIT/failures/        a directory of logs for each failure
```

The records of a tree with uncommitted changes go to `COMMIT-dirty/`, from which no run resumes.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import os
import subprocess
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

PASSED = "passed"
FAILED = "failed"
SKIPPED = "skipped"


@dataclass(frozen=True)
class Revision:
    """The state of a working tree."""

    commit: str
    is_clean: bool

    @classmethod
    def read(cls, root: Path) -> Revision:
        """Ask git for the state of the tree at `root`. A tree that git does not know is never clean."""
        command = ["git", "--no-optional-locks", "status", "--porcelain=v2", "--branch", "-unormal"]
        try:
            status = subprocess.run(command, cwd=root, capture_output=True, text=True, check=True)
        except OSError, subprocess.CalledProcessError:
            return cls("unversioned", is_clean=False)
        lines = status.stdout.splitlines()
        commit = next(line.split()[-1] for line in lines if line.startswith("# branch.oid"))
        return cls(commit[:12], is_clean=all(line.startswith("#") for line in lines))

    def __str__(self) -> str:
        return self.commit if self.is_clean else f"{self.commit}-dirty"


@dataclass
class Record:
    """One execution of a test. Its times include the fixtures that the test was the first to use."""

    test: str
    environment: str
    """Identifies the versions of Python and the dependencies."""
    result: str = PASSED
    wall_s: float = 0.0
    cpu_s: float = 0.0
    logs: str | None = None
    """The directory with the logs of a failure."""


class PieceRecords:
    """The records of one piece of the suite on one revision."""

    def __init__(self, directory: Path, revision: Revision, piece: str) -> None:
        self.piece = piece
        self.failures = directory / str(revision) / "failures"
        self._results = directory / str(revision) / f"{piece}.jsonl"
        self._tests = directory / str(revision) / f"{piece}.tests"

    def append(self, records: Iterable[Record]) -> None:
        """Add records. The leading newline ends a line that a killed run has left unfinished."""
        self._results.parent.mkdir(parents=True, exist_ok=True)
        with self._results.open("a", encoding="utf-8") as file:
            file.write("".join(f"\n{json.dumps(dataclasses.asdict(record))}" for record in records))

    def read(self) -> list[Record]:
        """Return all intact records, oldest first."""
        records = []
        if self._results.exists():
            for line in self._results.read_text(encoding="utf-8").splitlines():
                with contextlib.suppress(json.JSONDecodeError):
                    records.append(Record(**json.loads(line)))
        return records

    def find_passed(self, environment: str) -> set[str]:
        """Return the tests that passed in this environment when they last ran."""
        latest = {record.test: record for record in self.read()}
        return {
            test
            for test, record in latest.items()
            if record.result == PASSED and record.environment == environment
        }

    def clear(self) -> None:
        """Forget the piece's tests and results. The logs of failures stay."""
        self._results.unlink(missing_ok=True)
        self._tests.unlink(missing_ok=True)

    def write_tests(self, tests: Iterable[str]) -> None:
        """Store the IDs of all tests in the piece. Several workers may do so at once."""
        self._tests.parent.mkdir(parents=True, exist_ok=True)
        unfinished = self._tests.with_suffix(f".{os.getpid()}")
        unfinished.write_text(json.dumps(list(tests), indent=0), encoding="utf-8")
        unfinished.replace(self._tests)

    def read_tests(self) -> list[str] | None:
        """Return the IDs of all tests in the piece, or None if it has never been collected."""
        if not self._tests.exists():
            return None
        tests: list[str] = json.loads(self._tests.read_text(encoding="utf-8"))
        return tests
