"""What an MoE block computes while its tokens are away: shared experts, which need nothing from another cluster.

The block offers the work before it calls its routed experts, and asks for the result after them. The path between
clusters does it where it would otherwise wait; under any other implementation it is done when it is asked for.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache, partial
from typing import Any

import torch

Offered = Callable[[], torch.Tensor]

SHARED_LAST = ("deepseek_v2", "deepseek_v3", "dots1", "exaone_moe", "glm4_moe", "glm4_moe_lite", "solar_open")
"""Stock families whose blocks call `shared_experts` on their own input, after the routed ones."""

_offered: ContextVar[Offered | None] = ContextVar("offered", default=None)
"""Parts of a micro-batch that take turns have one each."""


@contextmanager
def meanwhile(work: Offered) -> Iterator[Offered]:
    """Offer work to the experts that are called inside; gives what returns its result, which is computed once."""
    once = cache(work)
    before = _offered.set(once)
    try:
        yield once
    finally:
        _offered.reset(before)


def use_the_wait() -> None:
    """Do what was offered, if anything was."""
    if (work := _offered.get()) is not None:
        work()


def offer_shared_experts(block: Any) -> None:
    """Have a stock block of a family in `SHARED_LAST` offer its shared experts."""
    whole, shared = block.forward, block.shared_experts.forward

    def forward(hidden_states: torch.Tensor) -> Any:
        with meanwhile(partial(shared, hidden_states)):
            return whole(hidden_states)

    def result(hidden_states: torch.Tensor) -> Any:
        work = _offered.get()
        return shared(hidden_states) if work is None else work()

    block.forward, block.shared_experts.forward = forward, result
