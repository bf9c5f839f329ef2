"""Records the sequences that reach the model in each completed step. Preload this module.

Each rank appends to a file in `$TOKEN_LEDGER`. With `$FATAL_STEP`, the process dies in the middle of that step.
`$VANISHING_FILE` is renamed after the first step. Steps are slow while `$IDLE_FILE` exists. Corpora count as large, so
that their lengths are estimates.
"""

import json
import os
import signal
import time
from pathlib import Path

from moe_fragment.data.corpora import lane_reader, survey
from moe_fragment.runtime.train_step import StepRunner

survey._COUNTED_TOKENS = 0
lane_reader.BLOCK_CHARACTERS = 2048
_read = StepRunner._read
_advance = StepRunner._advance


def _recording_read(self, ranges):
    self.recorded = _read(self, ranges)
    if str(self._progress.step + 1) == os.environ.get("FATAL_STEP"):
        os.killpg(0, signal.SIGKILL)
    return self.recorded


def _recording_advance(self, report):
    sequences = [
        [int(batch.input_ids.flatten()[span][0]), *batch.labels.flatten()[span].tolist()]
        for batch in self.recorded
        if not batch.filler
        for span in batch.spans()
    ]
    record = {"step": self._progress.step + 1, "cluster": self._rank.cluster, "sequences": sequences}
    with Path(os.environ["TOKEN_LEDGER"], f"{os.getpid()}.jsonl").open("a") as file:
        file.write(json.dumps(record) + "\n")
    if (path := os.environ.get("VANISHING_FILE")) and record["step"] == 1 and self._rank.is_first:
        Path(path).rename(Path(path).with_suffix(".away"))
    if (path := os.environ.get("IDLE_FILE")) and Path(path).exists():
        time.sleep(1.0)
    return _advance(self, report)


StepRunner._read = _recording_read
StepRunner._advance = _recording_advance
