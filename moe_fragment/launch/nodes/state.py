"""The files through which node 0 directs the other nodes of its cluster, and they report back.

The nodes already share the run directory for checkpoints, so they need no further port or credentials. Each file has
one writer, which rewrites it in place at every poll: as with `job_step`, other hosts see such a write at once.

Files outlive their writers, and clocks differ between hosts. A reader therefore considers a writer alive only while it
sees the file change, and a worker obeys only an order that names its random session id.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import time
from pathlib import Path

from pydantic import BaseModel, ValidationError

from moe_fragment.launch.exit_record import ExitKind

POLL_S = 0.5
HEARTBEAT_TIMEOUT_S = 60.0
"""A node is lost after this long without a write. A shared file system can stall for seconds during a save."""


class NodeState(BaseModel):
    """The contents of a node's file."""

    heartbeat: str = ""
    """Differs in every write."""


class Order(NodeState):
    """Node 0's file: which ranks to run, or how to exit."""

    attempt: str = ""
    """Identifies one start of the cluster's ranks."""
    sessions: list[str] = []
    """The workers that the order is for. Empty while node 0 waits for them."""
    master_address: str = ""
    master_port: int = 0
    exit_code: int | None = None
    """The exit code of `join` on node 0, once it has ended."""


class WorkerStatus(NodeState):
    """The file of any other node."""

    session: str
    """Identifies one start of `join` on the node."""
    attempt: str = ""
    """The latest attempt for which the node has started its ranks."""
    exit_code: int | None = None
    """The exit code of those ranks, once they have ended."""
    cause: str = ""
    """Why the ranks failed."""
    exit_kind: ExitKind = ExitKind.ERROR
    is_preempted: bool = False


def node_directory(directory: Path, rank: int) -> Path:
    """Return the directory with a node's state and log, given the cluster's run directory."""
    return directory / "nodes" / str(rank)


class StateFile[State: NodeState]:
    """The state file of node `rank`, in the cluster's run `directory`."""

    def __init__(self, directory: Path, rank: int, kind: type[State]) -> None:
        self._path = node_directory(directory, rank) / "state.json"
        self._kind = kind
        self._state: State | None = None
        self._changed_at_s: float | None = None

    def write(self, state: State) -> None:
        """Write the state with a new heartbeat. Errors are ignored, because readers notice the silence."""
        text = state.model_copy(update={"heartbeat": secrets.token_hex(8)}).model_dump_json()
        with contextlib.suppress(OSError):
            self._path.parent.mkdir(parents=True, exist_ok=True)
            with open(os.open(self._path, os.O_WRONLY | os.O_CREAT, 0o666), "wb") as file:
                file.write(text.encode())
                file.truncate()

    def read(self) -> State | None:
        """Return the latest state that could be read, or None if there has been none."""
        with contextlib.suppress(OSError, ValidationError):  # a write may be under way
            state = self._kind.model_validate_json(self._path.read_bytes())
            if self._state is not None and state != self._state:
                self._changed_at_s = time.monotonic()
            self._state = state
        return self._state

    @property
    def is_alive(self) -> bool:
        """Whether `read` has seen the file change within the heartbeat timeout."""
        return self._changed_at_s is not None and time.monotonic() - self._changed_at_s < HEARTBEAT_TIMEOUT_S
