"""Runs a model's LM head only at the positions that have a loss.

transformers selects such positions with a boolean `logits_to_keep`, which waits for the device in the forward and in
the backward pass. A hook on the head selects them with indices from the host instead.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

import torch
from torch import nn

from moe_fragment.data.batch import Batch
from moe_fragment.models.loss.chunked import chunked_head, find_head

# Not an attribute of the head, because interleaved forward passes are in progress at the same time.
_positions: ContextVar[torch.Tensor | None] = ContextVar("label_positions", default=None)


@contextmanager
def loss_head(model: Any, batch: Batch) -> Iterator[Callable[[torch.Tensor], torch.Tensor]]:
    """Make one forward pass of `model` compute only the logits that the loss of `batch` needs.

    Yields the function of `chunked_head`. With plain text, every position has a loss, so none is left out.
    """
    head = find_head(model)
    labels = batch.labels
    positions = None
    if head is not None and batch.lengths is not None:
        if _select_positions not in head._forward_pre_hooks.values():
            head.register_forward_pre_hook(_select_positions, prepend=True)
        positions, labels = batch.targets
    token = _positions.set(positions)
    try:
        with chunked_head(model, labels) as normalize:
            yield normalize
    finally:
        _positions.reset(token)


def _select_positions(_head: nn.Module, inputs: tuple[torch.Tensor, ...]) -> torch.Tensor | None:
    positions = _positions.get()
    return None if positions is None else inputs[0].flatten(0, 1).index_select(0, positions)
