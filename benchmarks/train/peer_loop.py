"""A plain training loop for another framework's model, with a recipe's batches, schedule and optimizer.

The loop uses this package's Newton-Schulz iterations and torch's fused AdamW. It does not balance the experts' load.

Shape suffixes: B rows, S tokens per row, N matrices, R rows of a matrix, C its columns.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from moe_fragment import Recipe
from moe_fragment.optim.distributed_muon import ROUND_ELEMENTS
from moe_fragment.optim.lr_schedule import learning_rate
from moe_fragment.optim.muon import directions
from moe_fragment.settings.sections import MUON_MOMENTUM
from moe_fragment.train.data_agreement import open_data

MatrixViews = Callable[[Tensor], list[Tensor]]
"""Returns views [N, ..., C] of the matrices in a parameter or its gradient. The middle dimensions hold the rows."""


@dataclass(frozen=True, kw_only=True)
class Peer:
    """Another framework's compiled model."""

    model: nn.Module
    loss: Callable[[Tensor, Tensor], Tensor]
    """Returns the mean loss for inputs [B, S] and shifted labels [B, S]."""
    muon: dict[nn.Parameter, MatrixViews]
    """The parameters that Muon updates, if the recipe selects it."""


def stacked_matrices(rows: int) -> MatrixViews:
    """Return the views of a tensor that holds one or more matrices of `rows` rows, one after the other."""
    return lambda tensor: [tensor.view(-1, rows, tensor.shape[-1])]


class PeerLoop:
    """Trains a peer on the recipe's batches, with one micro-batch per step."""

    def __init__(self, recipe: Recipe, peer: Peer) -> None:
        self._train = recipe.train
        self._peer = peer
        self._data = open_data(recipe, recipe.fleet().names[0])
        self._step = 0
        matrices = peer.muon if recipe.train.optimizer == "muon" else {}
        self._momenta = {parameter: torch.zeros_like(parameter) for parameter in matrices}
        others = [parameter for parameter in peer.model.parameters() if parameter not in matrices]
        groups = [
            {"params": [each for each in others if each.dim() > 1], "weight_decay": self._train.weight_decay},
            {"params": [each for each in others if each.dim() == 1], "weight_decay": 0.0},
        ]
        self._adamw = torch.optim.AdamW(groups, betas=self._train.betas, eps=self._train.eps, fused=True)

    def step(self) -> float:
        """Run one optimizer step, and return its loss."""
        size = self._train.global_batch_size
        batch = self._data.collate(self._data.sequences(self._step * size, size))
        loss = self._peer.loss(batch.input_ids, batch.labels)
        loss.backward()
        nn.utils.clip_grad_norm_(self._peer.model.parameters(), self._train.max_grad_norm, foreach=True)
        rate = learning_rate(self._train, self._step)
        self._muon_step(rate)
        for group in self._adamw.param_groups:
            group["lr"] = rate
        self._adamw.step()
        self._peer.model.zero_grad()
        self._step += 1
        return loss.item()

    @torch.no_grad()
    def _muon_step(self, rate: float) -> None:
        for parameter, momentum in self._momenta.items():
            update = parameter.grad
            assert update is not None
            momentum.lerp_(update, 1 - MUON_MOMENTUM)
            update.lerp_(momentum, MUON_MOMENTUM)
            for view in self._peer.muon[parameter](update):
                for batch in view.split(max(1, ROUND_ELEMENTS // view[0].numel())):
                    batch.copy_(directions(batch.flatten(1, -2)).reshape(batch.shape))
            parameter.mul_(1 - rate * self._train.weight_decay).add_(update, alpha=-rate)
