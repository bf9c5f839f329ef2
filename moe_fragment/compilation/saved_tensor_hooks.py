"""Removes the thread's saved-tensor hooks for a while. Activation checkpointing works through such hooks."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch

_Hooks = tuple[Any, Any]


def count_hooks() -> int:
    """Return the number of hooks that are installed."""
    hooks = _pop_hooks()
    _push_hooks(hooks)
    return len(hooks)


@contextmanager
def without_hooks(*, keep: int = 0) -> Iterator[None]:
    """Run the block with only the `keep` outermost hooks."""
    hooks = _pop_hooks()
    _push_hooks(hooks[:keep])
    try:
        yield
    finally:
        _push_hooks(hooks[keep:])


def _pop_hooks() -> list[_Hooks]:
    """Pop all hooks and return them, innermost last."""
    hooks: list[_Hooks] = []
    autograd: Any = torch._C._autograd  # The stubs omit that the top hook may be None.
    while (innermost := autograd._top_saved_tensors_default_hooks(False)) is not None:
        autograd._pop_saved_tensors_default_hooks()
        hooks.insert(0, innermost)
    return hooks


def _push_hooks(hooks: Sequence[_Hooks]) -> None:
    for pack, unpack in hooks:
        torch._C._autograd._push_saved_tensors_default_hooks(pack, unpack)
