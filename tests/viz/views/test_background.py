"""Only the newest question is answered."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable

from moe_fragment.viz.views import background as newest
from moe_fragment.viz.views.background import Newest
from tests.patience import patient


def test_an_outdated_question_is_never_answered_and_ends_early() -> None:
    """The first is given up half-way; only the last one's answer is told."""
    begun, told, given_up = threading.Event(), [], []

    def work(question: int, check: Callable[[], None]) -> int:
        begun.set()
        try:
            while question == 1:
                check()
                time.sleep(0.001)
        except newest.Outdated:
            given_up.append(question)
            raise
        return 10 * question

    search = Newest(work, lambda question, answer: told.append((question, answer)))
    search.ask(1)
    assert begun.wait(patient(10))
    for question in (2, 3, 4):
        search.ask(question)
    assert search.wait(patient(10))
    assert told == [(4, 40)]
    assert given_up == [1]


def test_the_same_question_again_does_not_begin_anew() -> None:
    """While it is worked on; afterwards it does, and a dropped one is forgotten."""
    worked, go_on = [], threading.Event()

    def work(question: int, check: Callable[[], None]) -> None:
        worked.append(question)
        go_on.wait(patient(10))
        check()

    search = Newest(work, lambda question, answer: None)
    search.ask(1)
    while not worked:
        time.sleep(0.001)
    search.ask(1)
    go_on.set()
    assert search.wait(patient(10))
    assert worked == [1]
    search.ask(1)
    search.drop()
    assert search.wait(patient(10))
    assert worked == [1]
    assert not [thread for thread in threading.enumerate() if thread.name == "moe-fragment-plan"]
