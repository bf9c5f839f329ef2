"""A cluster's scalars as TensorBoard events beside its run log, written by TensorBoard's own library.

`tensorboard --logdir runs/NAME` shows each cluster as a run. The run log stays the record; arrays (who sends tokens
where, loads of experts) are only there.
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from pathlib import Path

from moe_fragment.observe.writer import WanBytes

_FLUSH_S = 5
"""Seconds until a scalar can be seen; TensorBoard itself looks as often."""
_GROUPS = (
    (r".*_s", "time"),
    (r"trunk_.*|codec_error|error_feedback_norm", "sync"),
    (r".*_pairs|.*rows.*|exchange_every", "experts"),
    (r"bubble.*", "pipeline"),
    (r"framing_bytes", "wan"),
    (r"data_surprise|data_order|applied_learning_rate", "evidence"),
)
"""Names of scalars and the section of TensorBoard that shows them; others are at the top, such as `loss`."""


def tag(name: str) -> str:
    """Name under which TensorBoard shows a scalar of the run log."""
    group = next((group for pattern, group in _GROUPS if re.fullmatch(pattern, name)), "")
    return f"{group}/{name}" if group else name


def sent_bytes(wan_bytes: WanBytes) -> dict[str, int]:
    """Payload bytes sent to all peers, by name of the channel as TensorBoard shows it."""
    sent: dict[str, int] = {}
    for channels in wan_bytes.values():
        for channel, both in channels.items():
            name = f"wan/{channel}_sent_bytes"
            sent[name] = sent.get(name, 0) + both["sent"]
    return sent


class Board:
    """Writes until `close`.

    Args:
        directory: the cluster's run directory.
        resumed: step that this life goes on from, beyond which TensorBoard forgets what earlier ones wrote; None for
            a new run.
    """

    def __init__(self, directory: Path, resumed: int | None) -> None:
        from torch.utils.tensorboard import SummaryWriter  # a second, and only of those who ask for it

        purge_step = None if resumed is None else resumed + 1
        self._writer = SummaryWriter(str(directory), purge_step=purge_step, flush_secs=_FLUSH_S)

    def step(self, step: int, scalars: Mapping[str, float], wan_bytes: WanBytes) -> None:
        """The scalars of a committed step, and the payload bytes it sent to all peers, by channel."""
        for name, value in scalars.items():
            self._add(tag(name), value, step)
        for name, count in sent_bytes(wan_bytes).items():
            self._add(name, count, step)

    def evaluation(self, step: int, loss: float) -> None:
        """A held-out loss."""
        self._add("eval/loss", loss, step)

    def close(self) -> None:
        """Leave the events complete."""
        self._writer.close()

    def _add(self, name: str, value: float, step: int) -> None:
        if math.isfinite(value):  # what was not measured is left out, as it is in the log
            self._writer.add_scalar(name, value, step)
