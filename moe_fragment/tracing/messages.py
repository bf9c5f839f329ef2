"""The request for a trace, and a cluster's replies to it."""

from __future__ import annotations

import secrets
from enum import StrEnum
from functools import partial

from pydantic import BaseModel, Field

MAX_SECONDS = 20.0
"""The longest recording. Its export must hold the GIL for less than the minute that the coordinator tolerates."""


class TraceError(RuntimeError):
    """No trace was recorded or received."""


class TraceRequest(BaseModel, frozen=True):
    """What to record."""

    id: str = Field(default_factory=partial(secrets.token_hex, 8), pattern=r"^[0-9a-f]{16}$")
    rank: int = Field(ge=0)
    """The rank within the cluster."""
    steps: int = Field(ge=1)
    """The largest number of steps."""
    seconds: float = Field(gt=0, le=MAX_SECONDS)
    """The most training time to record, which bounds the number of events."""


class TraceState(StrEnum):
    """How far a request has come."""

    WAITING = "waiting"
    RECORDING = "recording"
    DONE = "done"
    FAILED = "failed"


class TraceReply(BaseModel, frozen=True):
    """The state of the request `id`."""

    id: str
    state: TraceState
    message: str = ""
    """What is being or was recorded, or why that has failed."""
    file: str = Field(default="", pattern=r"^(step-\d+-rank-\d+\.json\.gz)?$")
    """The name of the finished trace in the cluster's folder of traces."""
    size_bytes: int = Field(default=0, ge=0)
    device: str = ""
    """The type of the rank's device, such as `cuda`."""

    @property
    def is_final(self) -> bool:
        """Whether no further reply follows."""
        return self.state in (TraceState.DONE, TraceState.FAILED)


def failure(request: TraceRequest, reason: str) -> TraceReply:
    """Return the reply that ends `request` without a trace."""
    return TraceReply(id=request.id, state=TraceState.FAILED, message=reason)
