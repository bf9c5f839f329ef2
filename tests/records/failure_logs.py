"""Keeps what a failed test printed and logged, because pytest deletes temporary directories after three runs."""

from __future__ import annotations

import contextlib
import os
import re
import tempfile
from collections.abc import Iterable
from pathlib import Path

import pytest

_LOG_SUFFIXES = frozenset({".log", ".out", ".err", ".jsonl", ".yaml"})
_TAIL_BYTES = 1_000_000
_MAX_FILES = 500


def keep_logs(failures: Path, test: str, report: pytest.TestReport, directories: Iterable[Path] = ()) -> Path:
    """Write the report and the ends of the logs in `directories` to a new directory below `failures`."""
    failures.mkdir(parents=True, exist_ok=True)
    name = re.sub(r"[^\w.-]+", "_", test.partition("::")[2])[:100]
    target = Path(tempfile.mkdtemp(prefix=f"{name}-", dir=failures))
    parts = [test, report.longreprtext, *(f"--- {title} ---\n{text}" for title, text in report.sections)]
    (target / "report.txt").write_text("\n\n".join(parts), encoding="utf-8", errors="replace")
    for directory in directories:
        for log in _find_logs(directory)[:_MAX_FILES]:
            with contextlib.suppress(OSError):  # the test's processes may still be deleting files
                _copy_tail(log, target / log.relative_to(directory.parent))
    return target


def find_temporary_directories(fixtures: Iterable[object], base: Path) -> set[Path]:
    """Return the directories in `base` to which the fixtures' values or their attributes point."""
    values = []
    for fixture in fixtures:
        values.append(fixture)
        values += fixture if isinstance(fixture, tuple) else getattr(fixture, "__dict__", {}).values()
    paths = [value for value in values if isinstance(value, Path) and base in value.parents]
    return {base / path.relative_to(base).parts[0] for path in paths}


def _find_logs(directory: Path) -> list[Path]:
    paths = [Path(parent, name) for parent, _, names in os.walk(directory) for name in names]
    return sorted(path for path in paths if path.suffix in _LOG_SUFFIXES and path.is_file())


def _copy_tail(source: Path, target: Path) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    with source.open("rb") as file:
        file.seek(max(0, source.stat().st_size - _TAIL_BYTES))
        target.write_bytes(file.read(_TAIL_BYTES))
