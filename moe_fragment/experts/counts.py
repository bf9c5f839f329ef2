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
        """Activate this cache before an MoE layer runs.

        In the first forward, pass `replays=False` to record the routing decisions and token counts. During activation
        recomputation, pass `replays=True` to reuse them.
        """
        self._next_counts, self._next_choice = 0 if replays else None, 0
        self._reset_token = _active_cache.set(self)

    def leave(self) -> None:
        """Deactivate this cache after the layer's forward or recomputation."""
        assert self._reset_token is not None
        _active_cache.reset(self._reset_token)

    def counts(self, parts: dict[str, torch.Tensor]) -> dict[str, list[int]]:
        """Copy an MoE layer's token counts to the host and cache them.

        During activation recomputation, skip the copy and return the counts from the first forward.
        """
        if self._next_counts is None:
            self._counts.append(_read(parts))
            return self._counts[-1]
        self._next_counts += 1
        return self._counts[self._next_counts - 1]

    def choice(self, values: torch.Tensor) -> torch.Tensor:
        """Cache the router's decision `values` and return it.

        During activation recomputation, return the decision from the first forward instead.
        """
        if self._next_counts is None:
            self._choices.append(values)
            return values
        self._next_choice += 1
        return self._choices[self._next_choice - 1]


def cache_exchange(exchange: Any) -> bool:
    """Cache the `Exchange` object that moved an MoE layer's tokens between clusters.

    Activation recomputation can then reuse the received tokens. Returns False if no `RoutingCache` is active.
    """
    cache = _active_cache.get()
    if cache is not None:
        cache.exchange = exchange
    return cache is not None


def cached_exchange() -> Any:
    """Return the cached `Exchange` object of the current MoE layer, or None if there is none.

    The object holds the tokens that were received in the first forward. Activation recomputation reuses these tokens.
    """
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
