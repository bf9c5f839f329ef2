"""Work beside other work, in threads that never keep the process from ending, whatever they wait for."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from functools import partial
from typing import TypeVar

S = TypeVar("S")
T = TypeVar("T")


def begin(act: Callable[[], T]) -> Future[T]:
    """What `act` returns, once it has."""
    outcome: Future[T] = Future()

    def run() -> None:
        try:
            outcome.set_result(act())
        except BaseException as error:
            outcome.set_exception(error)

    threading.Thread(target=run, name="beside", daemon=True).start()
    return outcome


def at_once(act: Callable[[S], T], items: Iterable[S]) -> list[T]:
    """What `act` returns for each."""
    return [outcome.result() for outcome in [begin(partial(act, item)) for item in items]]
