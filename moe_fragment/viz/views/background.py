"""Answers that take a while, worked out beside the kernel: only the newest question counts."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable
from functools import partial
from typing import Generic, TypeVar

_Asked = TypeVar("_Asked")
_Answer = TypeVar("_Answer")

SETTLE_S = 0.15
"""A question is begun when it has been the newest for so long: a slider that is dragged asks many."""


class Outdated(Exception):
    """There is a newer question: raised to end work that nobody waits for."""


class Newest(Generic[_Asked, _Answer]):
    """Works on the newest question, on a thread that lives as long as there is one.

    Args:
        work: question to answer; calls what it gets besides often, which ends it when there is a newer question.
        tell: gets question and answer, on that thread; never of a question that is known to be outdated.
    """

    def __init__(
        self,
        work: Callable[[_Asked, Callable[[], None]], _Answer],
        tell: Callable[[_Asked, _Answer], None],
    ) -> None:
        self._work, self._tell = work, tell
        self._change = threading.Condition()
        self._question: _Asked | None = None
        self._number = 0
        self._thread: threading.Thread | None = None

    def ask(self, question: _Asked) -> None:
        """Work on this question from now on; asking it again changes nothing."""
        with self._change:
            if question == self._question:
                return
            self._question = question
            self._number += 1
            self._change.notify_all()
            if self._thread is None:
                self._thread = threading.Thread(target=self._run, name="moe-fragment-plan", daemon=True)
                self._thread.start()

    def drop(self) -> None:
        """Forget the question: nobody waits for an answer any more."""
        with self._change:
            self._question = None
            self._number += 1
            self._change.notify_all()

    def wait(self, timeout_s: float | None = None) -> bool:
        """Waits until the newest question is answered; False if that takes longer."""
        with self._change:
            return self._change.wait_for(lambda: self._thread is None, timeout_s)

    def _run(self) -> None:
        try:
            while (newest := self._next()) is not None:
                with contextlib.suppress(Outdated):
                    self._answer(*newest)
        finally:
            with self._change:
                if self._thread is threading.current_thread():
                    self._thread = None
                self._change.notify_all()

    def _next(self) -> tuple[int, _Asked] | None:
        """Number and question to begin with, once nobody asks another; None if the newest is answered."""
        with self._change:
            while self._question is not None:
                number = self._number
                if not self._change.wait_for(partial(self._is_old, number), SETTLE_S):
                    return number, self._question
            self._thread = None  # here, so that whoever asks from now on starts another
            return None

    def _answer(self, number: int, question: _Asked) -> None:
        answer = self._work(question, partial(self._check, number))
        self._check(number)
        self._tell(question, answer)
        with self._change:
            if self._number == number:
                self._question = None

    def _is_old(self, number: int) -> bool:
        return self._number != number

    def _check(self, number: int) -> None:
        if self._is_old(number):
            raise Outdated
