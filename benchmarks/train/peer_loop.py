"""A plain training loop for another framework's model, with a recipe's batches, schedule and optimizer.

The loop accumulates gradients in the dtype of the weights. It neither balances the experts' load nor logs.

Shape suffixes: M micro-batches, B rows of one, S tokens per row.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

import torch
from torch import Tensor, nn
from torch.nn.attention import SDPBackend, sdpa_kernel

from benchmarks.train.peer_optimizer import MatrixViews, PeerOptimizer
from moe_fragment import Recipe
from moe_fragment.optim.lr_schedule import learning_rate
from moe_fragment.train.data_agreement import open_data

_FASTEST_ATTENTION_FIRST = [
    SDPBackend.CUDNN_ATTENTION,
    SDPBackend.FLASH_ATTENTION,
    SDPBackend.EFFICIENT_ATTENTION,
    SDPBackend.MATH,
]


@dataclass(frozen=True, kw_only=True)
class Peer:
    """Another framework's model."""

    model: nn.Module
    embedding: nn.Module
    """The module with which each forward pass begins."""
    loss: Callable[[Tensor, Tensor], Tensor]
    """Returns the mean loss for inputs [B, S] and shifted labels [B, S]."""
    muon: Mapping[nn.Parameter, MatrixViews] = field(default_factory=dict)
    """The parameters that Muon updates, if the recipe selects it."""


class PeerLoop:
    """Trains a peer on a recipe's plain text, whose datasets must have `source: files`."""

    def __init__(self, recipe: Recipe, peer: Peer, *, is_compiled: bool) -> None:
        self.recipe = recipe
        self.model = peer.model
        self.embedding = peer.embedding
        self.device = next(peer.model.parameters()).device
        self.warmup_steps = 1
        self.warnings: list[str] = []
        self._loss = peer.loss
        self._data = open_data(recipe, recipe.fleet().names[0])
        self._optimizer = PeerOptimizer(
            recipe.train, peer.model.parameters(), peer.muon, is_compiled=is_compiled
        )
        self._step = 0

    def step(self) -> float:
        """Run one optimizer step, and return its loss."""
        train = self.recipe.train
        size = train.global_batch_size
        batch = self._data.collate(self._data.sequences(self._step * size, size))
        shape = (train.gradient_accumulation_steps, -1, self.recipe.data.sequence_length)
        ids_MBS = batch.input_ids.reshape(shape).contiguous().to(self.device)
        labels_MBS = batch.labels.reshape(shape).contiguous().to(self.device)
        total = torch.zeros((), device=self.device)
        with sdpa_kernel(_FASTEST_ATTENTION_FIRST, set_priority=True):
            for ids_BS, labels_BS in zip(ids_MBS, labels_MBS, strict=True):
                loss = self._loss(ids_BS, labels_BS) / len(ids_MBS)
                loss.backward()
                total += loss.detach()
        self._optimizer.step(learning_rate(train, self._step))
        self._step += 1
        return total.item()
