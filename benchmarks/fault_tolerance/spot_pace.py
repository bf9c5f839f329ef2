"""Adds idle time to every training step. The spot campaign's fork server imports this module.

Emulated latency would not slow a lone survivor or DiLoCo's inner steps, so a tiny run would end before a replacement
has started.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from pathlib import Path

from benchmarks.fault_tolerance.spot_platform import PACE_FILE
from moe_fragment.runtime.loop import TrainLoop
from moe_fragment.runtime.step import Step

_attempts = TrainLoop.attempts


def _paced_attempts(self: TrainLoop) -> Iterator[Step]:
    time.sleep(float(Path(os.environ[PACE_FILE]).read_text()))
    yield from _attempts(self)


TrainLoop.attempts = _paced_attempts  # type: ignore[method-assign]
