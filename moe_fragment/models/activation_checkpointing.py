"""Activation checkpointing of decoder layers with deterministic routing.

Rounding can differ in a recomputation (another kernel, another order of atomics), so any router could send a token
to other experts than in the first forward. The indices of every `topk` in a layer are therefore recorded and
replayed. Its values, which have a gradient, are recomputed.
"""

from __future__ import annotations

from functools import cache
from typing import Any

import torch
from torch.utils._python_dispatch import TorchDispatchMode

from moe_fragment.experts.counts import RoutingCache

_TOPK = torch.ops.aten.topk.default


class _Record(TorchDispatchMode):
    """Records a layer's routing decisions during the forward pass.

    Activation checkpointing reuses them when it recomputes the layer. The record holds the indices from every `topk`
    call and the number of tokens routed to the experts.
    """

    def __init__(self, recorded: list[torch.Tensor], routing: RoutingCache) -> None:
        super().__init__()
        self._recorded, self._routing = recorded, routing

    def __enter__(self) -> Any:
        self._routing.enter(replays=False)
        return super().__enter__()

    def __exit__(self, *error: Any) -> None:
        super().__exit__(*error)
        self._routing.leave()

    def __torch_dispatch__(
        self, func: Any, types: Any, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        result = func(*args, **(kwargs or {}))
        if func is _TOPK:
            self._recorded.append(result[1])
        return result


class _Replay(TorchDispatchMode):
    """Makes every `topk` in a recomputation return the indices that the first forward recorded."""

    def __init__(self, recorded: list[torch.Tensor], routing: RoutingCache) -> None:
        super().__init__()
        self._recorded, self._routing = recorded, routing
        self._next = 0

    def __enter__(self) -> Any:
        self._next = 0
        self._routing.enter(replays=True)
        return super().__enter__()

    def __exit__(self, *error: Any) -> None:
        super().__exit__(*error)
        self._routing.leave()

    def __torch_dispatch__(
        self, func: Any, types: Any, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        if func is not _TOPK:
            return func(*args, **(kwargs or {}))
        indices = self._recorded[self._next]
        self._next += 1
        values, dimension = args[0], args[2] if len(args) > 2 else -1
        return values.gather(dimension, indices), indices


def _contexts() -> tuple[_Record, _Replay]:
    recorded: list[torch.Tensor] = []
    routing = RoutingCache()
    return _Record(recorded, routing), _Replay(recorded, routing)


@cache
def _resolve_operators() -> None:
    """Create torch's Python objects for all ATen operators up front, from a single thread.

    Under a `TorchDispatchMode`, torch otherwise creates each object on first use, which is not thread-safe. A race
    leaves a dangling pointer and causes a crash later. This can happen when several clusters run as threads of one
    process.
    """
    for name in torch._C._dispatch_get_all_op_names():
        space, _, operator = name.partition("::")
        if space == "aten":
            packet, _, overload = operator.partition(".")
            getattr(getattr(torch.ops.aten, packet), overload or "default")


def recompute_layers(model: Any) -> None:
    """Enable activation checkpointing for the decoder layers of a transformers model.

    The recomputation sends each token to the same experts as the original forward pass.
    """
    model.activation_checkpointing_enable(checkpoint_options())


def checkpoint_options() -> dict[str, Any]:
    """Return the arguments with which `torch.utils.checkpoint` replays a layer's routing."""
    _resolve_operators()
    # Reentrant checkpointing would run a nested backward.
    return {"use_reentrant": False, "context_fn": _contexts}
