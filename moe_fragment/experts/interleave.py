"""Parts of a micro-batch that take turns: while the rows of one are on their way, another computes.

Each part is a forward of its own in a coroutine of the same thread, and gives way wherever it would wait for another
cluster. All ranks of all clusters give way at the same places, so that exchanges keep one order everywhere. Autograd
goes backward in the reverse order in which a thread's nodes were made: gradients take turns too.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar, copy_context
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeVar

import torch
from greenlet import greenlet
from torch.utils._python_dispatch import _get_current_dispatch_mode_stack

from moe_fragment.experts.forward_backward_overlap import ahead

T = TypeVar("T")
Hooks = tuple[Any, Any]


@dataclass(frozen=True)
class _Taker:
    """Who has the next turn after a part, and what was open for the thread before the first."""

    greenlet: greenlet
    modes: int
    hooks: int


_taker: ContextVar[_Taker | None] = ContextVar("taker", default=None)
"""None outside."""


def give_way() -> None:
    """Let the other parts go on, and the last micro-batch's backward, if there are any, until they have had a turn."""
    if (runs := ahead.get()) is not None:
        runs.let_backward_go_on()
    if (taker := _taker.get()) is not None:
        with _own_checkpointing_set_aside(taker):
            taker.greenlet.switch()


def in_turns(parts: Sequence[Callable[[], T]], begins: Callable[[int], None]) -> list[T]:
    """Run parts that `give_way` to each other; what they return.

    Args:
        parts: begin in this order. What is open for the thread where one gives way, such as `torch.no_grad`, must be
            open for all of them; activation checkpointing is looked after.
        begins: told of each turn whose it is.
    """
    if len(parts) == 1:
        begins(0)
        return [parts[0]()]
    found: dict[int, T] = {}
    hooks = _take_hooks()
    _put_hooks(hooks)
    taker = _Taker(greenlet.getcurrent(), len(_get_current_dispatch_mode_stack()), len(hooks))

    def run(index: int) -> None:
        _taker.set(taker)
        found[index] = parts[index]()

    waiting = deque((index, greenlet(partial(run, index))) for index in range(len(parts)))
    for _, part in waiting:
        part.gr_context = copy_context()
    try:
        while waiting:
            index, part = waiting[0]
            begins(index)
            part.switch()
            waiting.popleft()
            if not part.dead:
                waiting.append((index, part))
    finally:
        for _, part in waiting:  # one of them has failed
            part.throw()
    return [found[index] for index in range(len(parts))]


@contextmanager
def _own_checkpointing_set_aside(taker: _Taker) -> Iterator[None]:
    """What the checkpointing of a layer has put up for the thread is for the tokens of one part only."""
    modes = _get_current_dispatch_mode_stack()[taker.modes :]
    for mode in reversed(modes):
        mode.__exit__(None, None, None)
    hooks = _take_hooks()
    _put_hooks(hooks[: taker.hooks])
    try:
        yield
    finally:
        _put_hooks(hooks[taker.hooks :])
        for mode in modes:
            mode.__enter__()


def _take_hooks() -> list[Hooks]:
    """The thread's hooks for saved tensors, the innermost last; it has none then."""
    hooks: list[Hooks] = []
    autograd: Any = torch._C._autograd  # whose stubs do not know that there may be none
    while (innermost := autograd._top_saved_tensors_default_hooks(False)) is not None:
        autograd._pop_saved_tensors_default_hooks()
        hooks.insert(0, innermost)
    return hooks


def _put_hooks(hooks: Sequence[Hooks]) -> None:
    for pack, unpack in hooks:
        torch._C._autograd._push_saved_tensors_default_hooks(pack, unpack)
