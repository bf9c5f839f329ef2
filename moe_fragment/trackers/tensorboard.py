"""Writes a cluster's scalars as TensorBoard events. Arrays, such as expert loads, are only in the run log.

`tensorboard --logdir runs/NAME` shows each cluster as a run.
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from pathlib import Path

from moe_fragment.observe.writer import WanBytes

_FLUSH_S = 5
"""Flush interval in seconds, equal to TensorBoard's reload interval."""
_GROUPS = (
    (r".*_s", "time"),
    (r"trunk_.*|codec_error|error_feedback_norm", "sync"),
    (r".*_pairs|.*rows.*|exchange_every", "experts"),
    (r"input_tokens|tokens_per_s_per_device|mfu|peak_memory_bytes", "device"),
    (r"bubble.*", "pipeline"),
    (r"framing_bytes", "wan"),
    (r"data_surprise|data_order|applied_learning_rate", "evidence"),
)
"""Patterns of scalar names, each with its TensorBoard section. Other scalars, such as `loss`, have no section."""


def tag(name: str) -> str:
    """Return the TensorBoard tag of a run log scalar."""
    group = next((group for pattern, group in _GROUPS if re.fullmatch(pattern, name)), "")
    return f"{group}/{name}" if group else name


def sent_bytes(wan_bytes: WanBytes) -> dict[str, int]:
    """Return the payload bytes sent to all other clusters per type of traffic, keyed by TensorBoard tag."""
    sent: dict[str, int] = {}
    for channels in wan_bytes.values():
        for channel, counts in channels.items():
            name = f"wan/{channel}_sent_bytes"
            sent[name] = sent.get(name, 0) + counts["sent"]
    return sent


class TensorBoardTracker:
    """Writes TensorBoard events to `directory`. On a resume, existing events after step `resumed` are purged."""

    def __init__(self, directory: Path, resumed: int | None) -> None:
        from torch.utils.tensorboard import SummaryWriter  # optional, and slow to import

        purge_step = None if resumed is None else resumed + 1
        self._writer = SummaryWriter(str(directory), purge_step=purge_step, flush_secs=_FLUSH_S)

    def step(self, step: int, scalars: Mapping[str, float], wan_bytes: WanBytes) -> None:
        """Log a step's scalars and the bytes sent to other clusters, by type of traffic."""
        for name, value in scalars.items():
            self._add(tag(name), value, step)
        for name, count in sent_bytes(wan_bytes).items():
            self._add(name, count, step)

    def evaluation(self, step: int, value: float, name: str = "loss") -> None:
        """Log a held-out loss or metric as `eval/NAME`."""
        self._add(f"eval/{name}", value, step)

    def close(self) -> None:
        """Flush and close the event file."""
        self._writer.close()

    def _add(self, name: str, value: float, step: int) -> None:
        if math.isfinite(value):  # NaN means not measured
            self._writer.add_scalar(name, value, step)
