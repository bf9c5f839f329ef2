"""Records the device's operators, host waits and collectives, with the source lines that caused them."""

from __future__ import annotations

import contextlib
import ctypes
import functools
import sys
import traceback
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

from tests.simulated_accelerator.native import library

_Listener = ctypes.CFUNCTYPE(None, ctypes.c_char_p, ctypes.c_char_p)
_ROOT = Path(__file__).parents[2]
_HIDDEN = ("torch/", "tests/simulated_accelerator/tracing.py", "tests/simulated_accelerator/attention.py")


@dataclass(frozen=True)
class Event:
    """One operator, wait or collective."""

    name: str
    stack: tuple[str, ...]
    """The callers as `package/file.py:line`, innermost first, without torch and the standard library."""

    @property
    def line(self) -> str:
        """The innermost caller. Autograd runs the derivatives of built-in operators without one."""
        return self.stack[0] if self.stack else "autograd"


@dataclass
class Trace:
    """The events of all threads of a process."""

    operators: list[Event] = field(default_factory=list)
    """Kernel launches and copies. Views and allocations are not operators."""
    waits: list[Event] = field(default_factory=list)
    """The points at which a thread would block until a GPU has caught up."""
    collectives: list[Event] = field(default_factory=list)


_active: list[Trace] = []


@contextlib.contextmanager
def trace() -> Iterator[Trace]:
    """Record the events inside the block."""
    _active.append(Trace())
    library().sim_set_listener(_record)
    try:
        yield _active[-1]
    finally:
        _active.pop()
        if not _active:
            library().sim_set_listener(None)


def count_by_line(events: Iterable[Event]) -> Counter[str]:
    """Count events by their innermost caller."""
    return Counter(event.line for event in events)


@_Listener
def _record(kind: bytes, name: bytes) -> None:
    frames = traceback.walk_stack(sys._getframe())
    lines = ((_short_path(frame.f_code.co_filename), line) for frame, line in frames)
    event = Event(name.decode(), tuple(f"{path}:{line}" for path, line in lines if path))
    for events in _active:
        getattr(events, f"{kind.decode()}s").append(event)


@functools.cache
def _short_path(filename: str) -> str | None:
    for prefix in ("/site-packages/", f"{_ROOT}/"):
        _, found, path = filename.partition(prefix)
        if found:
            return None if path.startswith(_HIDDEN) else path
    return None
