"""Records what each attempt at a step reads, and which clusters commit it. Preload this module.

Each rank appends to a file in `$STEP_LEDGER`. A read is recorded before the vote, so no kill can hide one. Steps are
slow while the file `idle` exists there, so that a long outage costs little computation.
"""

import hashlib
import json
import os
import time
import uuid
from pathlib import Path

from moe_fragment.fabric import OK
from moe_fragment.runtime.train_step import StepRunner

_IDLE_S = 1.0
_read = StepRunner._read
_advance = StepRunner._advance


def _record(runner, **fields):
    if not hasattr(runner, "ledger_file"):
        runner.ledger_file = Path(os.environ["STEP_LEDGER"], f"{uuid.uuid4().hex}.jsonl")
    record = {"time": time.time(), "step": runner._progress.step + 1, "cluster": runner._rank.cluster}
    with runner.ledger_file.open("a") as file:
        file.write(json.dumps(record | fields) + "\n")


def _recording_read(self, ranges):
    batches = _read(self, ranges)
    sequences = [
        [int(batch.input_ids.flatten()[span][0]), *batch.labels.flatten()[span].tolist()]
        for batch in batches
        if not batch.filler
        for span in batch.spans()
    ]
    _record(self, read=[hashlib.md5(repr(tokens).encode()).hexdigest() for tokens in sequences])
    if Path(os.environ["STEP_LEDGER"], "idle").exists():
        time.sleep(_IDLE_S)
    return batches


def _recording_advance(self, report):
    names = [*self._data.nominal]
    _record(self, members=[names[index] for index in report.contributors], applied=report.outcome == OK)
    return _advance(self, report)


StepRunner._read = _recording_read
StepRunner._advance = _recording_advance
