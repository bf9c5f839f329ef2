"""Copy an MoE layer's token counts to the host, and cache its routing for activation recomputation.

This copy is the only host-device synchronization in an MoE layer, and only a layer that sends tokens needs it. A
recomputation avoids it by reusing the counts, the routing decisions and the received tokens of the first forward.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextvars import ContextVar, Token
from itertools import islice
from typing import Any

import torch

from moe_fragment.codecs import HostCopy

_active_cache: ContextVar[RoutingCache | None] = ContextVar("routing_cache", default=None)


class RoutingCache:
    """Routing state that a checkpointed layer records in its first forward and replays when it is recomputed."""

    def __init__(self) -> None:
        self._recorded: list[Any] = []
        self._replay: deque[Any] | None = None
        self._reset_token: Token[RoutingCache | None] | None = None

    def enter(self, *, replays: bool) -> None:
        """Activate this cache before an MoE layer runs.

        In the first forward, pass `replays=False` to record the routing decisions and token counts. During activation
        recomputation, pass `replays=True` to reuse them.
        """
        self._replay = deque(self._recorded) if replays else None
        self._reset_token = _active_cache.set(self)

    def leave(self) -> None:
        """Deactivate this cache after the layer's forward or recomputation."""
        assert self._reset_token is not None
        _active_cache.reset(self._reset_token)

    def get[T](self, compute: Callable[[], T]) -> T:
        """Record and return the result of `compute`. In a recomputation, return the next recorded result instead."""
        if self._replay is not None:
            return self._replay.popleft()
        result = compute()
        self._recorded.append(result)
        return result

    def peek(self) -> Any:
        """Return what the next call of `get` will return in a recomputation, and None in the first forward."""
        return self._replay[0] if self._replay else None


def has_routing_cache() -> bool:
    """Return whether the current layer's routing is being recorded or replayed."""
    return _active_cache.get() is not None


def replay[T](compute: Callable[[], T]) -> T:
    """Return the result of `compute`, or during activation recomputation its result in the first forward.

    Results are matched by the order of the calls, so `compute` must not call this function.
    """
    cache = _active_cache.get()
    return compute() if cache is None else cache.get(compute)


def replay_choice(choice: torch.Tensor) -> torch.Tensor:
    """Return the routing decision `choice`, or during activation recomputation the one from the first forward.

    A recomputed decision could differ because of rounding.
    """
    return replay(lambda: choice)


def upcoming_choice() -> torch.Tensor | None:
    """Return what the next `replay_choice` will return during activation recomputation, and otherwise None."""
    cache = _active_cache.get()
    return None if cache is None else cache.peek()


def counts_to_host(**parts: torch.Tensor) -> dict[str, list[int]]:
    """Return int64 count vectors as Python lists, using a single device-to-host copy."""
    numbers = HostCopy.of(torch.cat([*parts.values()])).wait().tolist()
    return take_counts(iter(numbers), parts)


def take_counts(numbers: Iterator[int], parts: Mapping[str, torch.Tensor]) -> dict[str, list[int]]:
    """Take as many of `numbers` for each vector in `parts` as that vector has elements."""
    return {name: list(islice(numbers, len(vector))) for name, vector in parts.items()}
