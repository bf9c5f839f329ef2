"""Copy an MoE layer's token counts to the host, and cache its routing for activation recomputation.

This copy is the only host-device synchronization in an MoE layer. A recomputation avoids it by reusing the counts,
the routing decisions and the received tokens of the first forward.
"""

from __future__ import annotations

from contextvars import ContextVar, Token
from typing import Any

import torch

from moe_fragment.codecs import HostCopy

_active_cache: ContextVar[RoutingCache | None] = ContextVar("routing_cache", default=None)


class RoutingCache:
    """Routing state that a checkpointed layer records in its first forward and replays when it is recomputed."""

    def __init__(self) -> None:
        self._counts: list[dict[str, list[int]]] = []
        self._choices: list[torch.Tensor] = []
        self.exchange: Any = None
        self._next_counts: int | None = None
        self._next_choice = 0
        self._reset_token: Token[RoutingCache | None] | None = None

    def enter(self, *, replays: bool) -> None:
        """Activate this cache to record a layer's routing decisions and token counts, or with `replays` reuse them."""
        self._next_counts, self._next_choice = 0 if replays else None, 0
        self._reset_token = _active_cache.set(self)

    def leave(self) -> None:
        """Deactivate this cache after the layer's forward or recomputation."""
        assert self._reset_token is not None
        _active_cache.reset(self._reset_token)

    def counts(self, parts: dict[str, torch.Tensor]) -> dict[str, list[int]]:
        """Copy count tensors to the host and record them, or return the recorded counts when replaying."""
        if self._next_counts is None:
            self._counts.append(_read(parts))
            return self._counts[-1]
        self._next_counts += 1
        return self._counts[self._next_counts - 1]

    def choice(self, values: torch.Tensor) -> torch.Tensor:
        """Record and return a routing decision, or return the recorded decision when replaying."""
        if self._next_counts is None:
            self._choices.append(values)
            return values
        self._next_choice += 1
        return self._choices[self._next_choice - 1]


def cache_exchange(exchange: Any) -> bool:
    """Keep a layer's token transfer (`Exchange`) for activation recomputation. Return False if no cache is active."""
    cache = _active_cache.get()
    if cache is not None:
        cache.exchange = exchange
    return cache is not None


def cached_exchange() -> Any:
    """During activation recomputation, return the first forward's token transfer (`Exchange`), or None if uncached."""
    cache = _active_cache.get()
    return None if cache is None else cache.exchange


def replay_choice(choice: torch.Tensor) -> torch.Tensor:
    """Return the routing decision `choice`, or during activation recomputation the one from the first forward.

    A recomputed decision could differ because of rounding.
    """
    cache = _active_cache.get()
    return choice if cache is None else cache.choice(choice)


def counts_to_host(**parts: torch.Tensor) -> dict[str, list[int]]:
    """Return int64 count tensors as Python lists, using a single device-to-host copy.

    Activation recomputation skips the copy and gets the lists of the first forward.
    """
    cache = _active_cache.get()
    return _read(parts) if cache is None else cache.counts(parts)


def _read(parts: dict[str, torch.Tensor]) -> dict[str, list[int]]:
    sizes = [part.numel() for part in parts.values()]
    numbers = HostCopy.of(torch.cat([*parts.values()])).wait().split(sizes)
    return {name: values.tolist() for name, values in zip(parts, numbers, strict=True)}
