"""Shared-expert overlap: compute an MoE block's shared experts while its routed tokens are in transit.

The block registers the computation before calling its routed experts and reads the result afterwards. The
`cross_cluster` implementation runs it during the exchange; with any other it runs when the result is read.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache, partial
from typing import Any

import torch

Work = Callable[[], torch.Tensor]

SHARED_LAST = (
    "deepseek_v2",
    "deepseek_v3",
    "dots1",
    "exaone_moe",
    "glm4_moe",
    "glm4_moe_lite",
    "nemotron_h",
    "solar_open",
)
"""Model types of transformers whose MoE blocks call `shared_experts` on the block input after the routed experts."""
INNER_FORWARD = "inner_forward"
"""The attribute in which patched shared experts keep the function that computes them."""

_work: ContextVar[Work | None] = ContextVar("overlapped_work", default=None)
"""The shared-expert computation to run during the current all-to-all, set per interleaved micro-batch part."""


@contextmanager
def overlap_with_exchange(work: Work) -> Iterator[Work]:
    """Schedule the callable `work` to run while tokens are in transit to other clusters.

    This context manager yields a function that returns the result of `work`. If `work` has not run yet, that function
    runs it. `work` runs at most once.
    """
    once = cache(work)
    token = _work.set(once)
    try:
        yield once
    finally:
        _work.reset(token)


def run_overlapped_work() -> None:
    """Run the shared-expert computation that `overlap_with_exchange` registered, if any.

    Call this while tokens are in transit to other clusters, so that computation overlaps communication.
    """
    if (work := _work.get()) is not None:
        work()


def overlap_shared_experts(block: Any) -> None:
    """Patch an MoE block to compute its shared experts while its tokens are in transit to other clusters.

    The block's model type must be in `SHARED_LAST`.
    """
    block_forward = block.forward
    attributes = vars(block.shared_experts)
    attributes[INNER_FORWARD] = block.shared_experts.forward

    def shared(hidden_states: torch.Tensor) -> Any:
        return attributes[INNER_FORWARD](hidden_states)

    def forward(hidden_states: torch.Tensor) -> Any:
        if hasattr(
            block.shared_experts, "unshard"
        ):  # FSDP gathers their weights only when the block calls them.
            return block_forward(hidden_states)
        with overlap_with_exchange(partial(shared, hidden_states)):
            return block_forward(hidden_states)

    def result(hidden_states: torch.Tensor) -> Any:
        work = _work.get()
        return shared(hidden_states) if work is None else work()

    block.forward, block.shared_experts.forward = forward, result
