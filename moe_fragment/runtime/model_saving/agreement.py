"""Keeps the clusters that save a model together, however long one of them works."""

from __future__ import annotations

import json
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from typing import Any

import torch

from moe_fragment.fabric import FAILED, OK, Fabric
from moe_fragment.fabric.collectives import all_gather
from moe_fragment.run_directory import CheckpointError

_POLL_S = 1.0


class SaveInterruptedError(Exception):
    """A transfer failed or a cluster was lost. All remaining clusters raise this error, and may start again."""


class Agreement:
    """Collectives of the clusters that are present at `step`, or of this cluster `alone`."""

    def __init__(self, fabric: Fabric, step: int, *, attempts: int, alone: bool) -> None:
        self._fabric = fabric
        self._step = step
        self._attempts = attempts
        self._alone = alone

    def gather(self, value: Any) -> dict[int, Any]:
        """Return the JSON value of each present cluster's first rank, by cluster index."""
        fabric = self._fabric
        if self._alone:
            return {fabric.cluster: fabric.cluster_broadcast(value)}
        payload = torch.frombuffer(bytearray(json.dumps(value).encode()), dtype=torch.uint8)
        for _ in range(self._attempts):
            with fabric.commit_scope(self._step) as scope:
                present = scope.present
                succeeded, parts = fabric.run_collective(all_gather, payload, "control", present)
                vote = scope.vote(OK if succeeded else FAILED)
            if vote.outcome != FAILED:
                values = (
                    {cluster: json.loads(parts[cluster].numpy().tobytes()) for cluster in present}
                    if parts
                    else {}
                )
                return fabric.cluster_broadcast(values)
        raise SaveInterruptedError(fabric.failure_reason() or "an exchange of another cluster failed")

    def check(self, error: str | None) -> None:
        """Raise `CheckpointError` on all ranks if any cluster's first rank passes an `error`."""
        for cluster, message in self.gather(error).items():
            if message:
                raise CheckpointError(
                    f"save_model() failed on cluster {self._fabric.names[cluster]}: {message}"
                )

    def run_on(self, cluster: int, work: Callable[[], None]) -> None:
        """Run `work` on the first rank of `cluster`. All ranks keep exchanging messages, so none of them times out."""
        fabric = self._fabric
        is_worker = fabric.cluster == cluster and fabric.local_rank == 0
        with ThreadPoolExecutor(1, thread_name_prefix="save_model") as thread:
            future = thread.submit(work if is_worker else lambda: None)
            while True:
                with fabric.busy(2 * _POLL_S):
                    wait([future], _POLL_S)
                done = self.gather(future.done())
                if cluster not in done:
                    raise SaveInterruptedError(
                        f"cluster {fabric.names[cluster]} was lost while it wrote the model"
                    )
                if done[cluster]:
                    break
        error = future.exception()
        try:
            self.check(None if error is None else str(error) or repr(error))
        except CheckpointError as failure:
            raise failure from error
