"""Run the checks that need torch in a subprocess (`train.preflight.probe`), which prints one JSON line per topic."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

_DRAIN_S = 1.0
"""How long to wait for remaining output after the subprocess has exited."""


class Probe:
    """Runs the checks that need torch in a subprocess and collects results for up to `limit_s`. `close` stops it.

    If `recipe` is None, only the installation is checked. `clusters` names the clusters that run on this host.
    """

    def __init__(
        self, recipe: Path | None, overrides: Sequence[str], clusters: Sequence[str], limit_s: float
    ) -> None:
        self._until_s = time.monotonic() + min(limit_s, threading.TIMEOUT_MAX / 2)
        self._results: dict[str, Mapping[str, Any]] = {}
        self._changed = threading.Condition()
        self._ended = False
        arguments = [] if recipe is None else [",".join(clusters), str(recipe), *overrides]
        self._process = subprocess.Popen(
            [sys.executable, "-m", "moe_fragment.train.preflight.probe", *arguments],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            errors="replace",
            env={"OMP_NUM_THREADS": "1", **os.environ},
        )
        self._last_error = ""
        self._threads = [
            threading.Thread(target=reader, name="probe", daemon=True)
            for reader in (self._read_stdout, self._read_stderr)
        ]
        for thread in self._threads:
            thread.start()

    def _read_stdout(self) -> None:
        assert self._process.stdout is not None
        with self._process.stdout as lines:
            for line in lines:
                with contextlib.suppress(ValueError):
                    record = json.loads(line)
                    if not isinstance(record, dict) or "topic" not in record:  # libraries print too
                        continue
                    with self._changed:
                        self._results[record.pop("topic")] = record
                        self._changed.notify_all()
        code = self._process.wait()
        self._threads[1].join(_DRAIN_S)
        with self._changed:
            if code:
                self._results.setdefault(
                    "trainer", {"refused": self._last_error or f"it ended with code {code}"}
                )
            self._ended = True
            self._changed.notify_all()

    def _read_stderr(self) -> None:
        assert self._process.stderr is not None
        with self._process.stderr as lines:
            for line in lines:
                self._last_error = line.strip() or self._last_error

    def result(self, topic: str) -> Mapping[str, Any] | None:
        """Wait for the subprocess to report on `topic` (`torch`, `model` or `trainer`), and return that report.

        Returns None if the time limit passes or the subprocess exits first.
        """
        with self._changed:
            self._changed.wait_for(
                lambda: topic in self._results or self._ended, max(0.0, self._until_s - time.monotonic())
            )
            return self._results.get(topic)

    def close(self) -> None:
        """Kill the subprocess that runs the torch-dependent checks, and wait for its remaining output to be read."""
        self._process.kill()
        self._process.wait()
        for thread in self._threads:
            thread.join(_DRAIN_S)
