"""A process that imports what ranks import, and says line by line what it finds: `moe_fragment.train.preflight.probe`.

Checks wait for the topic that they need; what has not been said when time is up is not known.
"""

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

_LAST_WORDS_S = 1.0
"""How long what the process has written may take to arrive once it has ended."""


class Probe:
    """Starts the process; `close` ends it.

    Args:
        recipe: its path; None to look at the installation alone.
        overrides: changes to it.
        clusters: names of those that run here.
        limit_s: how long it may take.
    """

    def __init__(
        self, recipe: Path | None, overrides: Sequence[str], clusters: Sequence[str], limit_s: float
    ) -> None:
        self._until_s = time.monotonic() + min(limit_s, threading.TIMEOUT_MAX / 2)
        self._heard: dict[str, Mapping[str, Any]] = {}
        self._changed = threading.Condition()
        self._ended = False
        of_recipe = [] if recipe is None else [",".join(clusters), str(recipe), *overrides]
        self._process = subprocess.Popen(
            [sys.executable, "-m", "moe_fragment.train.preflight.probe", *of_recipe],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            errors="replace",
            env={"OMP_NUM_THREADS": "1", **os.environ},
        )
        self._last_words = ""
        self._threads = [
            threading.Thread(target=hear, name="probe", daemon=True) for hear in (self._listen, self._collect)
        ]
        for thread in self._threads:
            thread.start()

    def _listen(self) -> None:
        assert self._process.stdout is not None
        with self._process.stdout as lines:
            for line in lines:
                with contextlib.suppress(ValueError):
                    said = json.loads(line)
                    if not isinstance(said, dict) or "topic" not in said:  # libraries print too
                        continue
                    with self._changed:
                        self._heard[said.pop("topic")] = said
                        self._changed.notify_all()
        code = self._process.wait()
        self._threads[1].join(_LAST_WORDS_S)
        with self._changed:
            if code:
                self._heard.setdefault(
                    "trainer", {"refused": self._last_words or f"it ended with code {code}"}
                )
            self._ended = True
            self._changed.notify_all()

    def _collect(self) -> None:
        assert self._process.stderr is not None
        with self._process.stderr as lines:
            for line in lines:
                self._last_words = line.strip() or self._last_words

    def told(self, topic: str) -> Mapping[str, Any] | None:
        """What it says on a topic; None if time is up or it has ended before."""
        with self._changed:
            self._changed.wait_for(
                lambda: topic in self._heard or self._ended, max(0.0, self._until_s - time.monotonic())
            )
            return self._heard.get(topic)

    def close(self) -> None:
        """End it."""
        self._process.kill()
        self._process.wait()
        for thread in self._threads:
            thread.join(_LAST_WORDS_S)
