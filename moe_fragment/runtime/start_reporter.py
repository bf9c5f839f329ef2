"""Passes the stages of a start, resume, rejoin or rollback on to the callbacks and the uploader."""

from __future__ import annotations

from typing import Any

from moe_fragment.catalog.pieces import Catalog
from moe_fragment.checkpoint.checkpointer import Checkpointer
from moe_fragment.checkpoint.progress import Progress
from moe_fragment.fault_tolerance.restore import StartListener
from moe_fragment.runtime.hooks import HookDispatcher
from moe_fragment.runtime.remote_storage import Uploads
from moe_fragment.runtime.run_length import RunLength


class StartReporter(StartListener):
    """The `StartListener` of the training loop."""

    def __init__(
        self, hooks: HookDispatcher, checkpointer: Checkpointer, uploads: Uploads, length: RunLength
    ) -> None:
        self._hooks = hooks
        self._checkpointer = checkpointer
        self._uploads = uploads
        self._length = length

    def check_start(self, resumed_step: int | None) -> None:
        for callback in self._hooks.callbacks:
            callback.check_start(resumed_step)

    def check_progress(self, progress: Progress) -> None:
        self._length.check_resumable(progress)

    def post_start(self, resumed_step: int | None) -> None:
        self._hooks.start(resumed_step)

    def post_commit(self, step: int, catalog: Catalog) -> None:
        self._uploads.start(step, self._checkpointer.identity, catalog)

    def log_event(self, kind: str, message: str, step: int, **fields: Any) -> None:
        self._hooks.log_event(kind, message, step, **fields)
