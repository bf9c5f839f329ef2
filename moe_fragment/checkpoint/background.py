"""Writes a snapshot of the training state on a background thread, one checkpoint at a time.

The protocol cannot deadlock:

1. The ranks agree on whether all of them have a snapshot. Either all start their threads, or none does.
2. The threads communicate over their own gloo group, and never wait for a training thread. A checkpoint is therefore
   completed even while training is stuck, and any rank can wait for it on its own.
3. Write errors are exchanged as values. If a rank dies, its connections close and the other threads fail.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist

from moe_fragment.checkpoint.staging import StagingBuffers
from moe_fragment.fabric import Fabric
from moe_fragment.fabric.intra_cluster import ClusterGroup
from moe_fragment.run_directory import CheckpointError


@dataclass
class BackgroundSave:
    """A checkpoint that is written in the background. The outcome is valid once the write has ended."""

    step: int
    write_s: float = 0.0
    error: str = ""


class BackgroundWriter:
    """The snapshot buffers and the checkpoint writer thread of one rank."""

    def __init__(self, fabric: Fabric) -> None:
        self._fabric, self._buffers = fabric, StagingBuffers()
        self._group: Any = None
        self._thread: threading.Thread | None = None
        self.pending: BackgroundSave | None = None
        """The save that was started and that `collect` has not returned yet."""

    def start(self, step: int, tensors: Mapping[str, torch.Tensor], write: Callable[..., object]) -> str:
        """Copy `tensors`, then call `write(copies, gather=...)` in the background. Collective over the cluster.

        Returns an empty string on success. If any rank lacks the memory, nothing starts and the reason is returned.
        """
        assert self.pending is None
        copies, problem = {}, ""
        try:
            copies = self._buffers.snapshot(tensors)
        except MemoryError as error:
            problem = str(error) or "host memory is exhausted"
        if problem := next(filter(None, self._fabric.cluster_gather(problem)), ""):
            copies.clear()
            self._buffers.release()
            return problem
        if self._group is None and self._fabric.local_ranks > 1:
            self._group = dist.new_group(backend="gloo")
        self.pending = save = BackgroundSave(step)

        def run() -> None:
            started_s = time.monotonic()
            try:
                write(copies, gather=ClusterGroup(self._group).cluster_gather)
            except CheckpointError as error:
                save.error = str(error)
            except Exception as error:  # gloo has lost a rank
                save.error = (
                    f"saving step {step} failed ({error}); restart to resume from the latest checkpoint"
                )
            save.write_s = time.monotonic() - started_s

        self._thread = threading.Thread(target=run, name="checkpoint", daemon=True)
        self._thread.start()
        return ""

    def wait(self) -> None:
        """Block until the write in progress, if any, has succeeded or failed on all ranks. Not collective."""
        if self._thread is not None:
            self._thread.join()

    def collect(self) -> BackgroundSave | None:
        """Return the pending save once it is complete, and None otherwise. Collective over the cluster.

        Raises:
            CheckpointError: on all ranks, if the save has failed.
        """
        save, is_writing = self.pending, self._thread is not None and self._thread.is_alive()
        if save is None or not self._fabric.cluster_min(int(not is_writing)):
            return None
        self.pending = None
        if error := next(filter(None, self._fabric.cluster_gather(save.error)), None):
            raise CheckpointError(error)
        return save

    def close(self) -> None:
        """Finish the write in progress, and free the buffers and the process group. Not collective."""
        self.wait()
        self._buffers.release()
        group, self._group = self._group, None
        if group is not None:
            with contextlib.suppress(ValueError):  # the user's script has destroyed all groups
                dist.destroy_process_group(group)
