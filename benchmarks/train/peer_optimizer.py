"""A recipe's optimizer in plain PyTorch: Muon on whole stacks of matrices, and fused AdamW on the other parameters.

Master weights and moments are in fp32. Newton-Schulz iterates in the dtype of the gradients.

Shape suffixes: N matrices, R rows of a matrix, C its columns.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping

import torch
from torch import Tensor, nn

from moe_fragment.settings.train import TrainConfig

MatrixViews = Callable[[Tensor], list[Tensor]]
"""Returns views [N, ..., C] of the matrices in a parameter or its gradient. The middle dimensions hold the rows."""

_NEWTON_SCHULZ_STEPS = 5
_COEFFICIENTS = (3.4445, -4.7750, 2.0315)
_ADAMW_RMS = 0.2
_STACK_ELEMENTS = 2**26


def stacked_matrices(rows: int) -> MatrixViews:
    """Return the views of a tensor that holds one or more matrices of `rows` rows, one after the other."""
    return lambda tensor: [tensor.view(-1, rows, tensor.shape[-1])]


class PeerOptimizer:
    """Clips the gradients, updates the parameters and clears the gradients.

    Args:
        matrices: the parameters that Muon updates, if the recipe selects it.
        is_compiled: whether Muon's elementwise work is compiled.
    """

    def __init__(
        self,
        train: TrainConfig,
        parameters: Iterable[nn.Parameter],
        matrices: Mapping[nn.Parameter, MatrixViews],
        *,
        is_compiled: bool,
    ) -> None:
        self._train = train
        self._masters = {each: each.detach().float() for each in parameters if each.requires_grad}
        self._matrices = matrices if train.optimizer == "muon" else {}
        self._momenta = {each: torch.zeros_like(self._masters[each]) for each in self._matrices}
        self._others = [each for each in self._masters if each not in self._matrices]
        masters = [self._masters[each] for each in self._others]
        groups = [
            {"params": [each for each in masters if each.dim() > 1], "weight_decay": train.weight_decay},
            {"params": [each for each in masters if each.dim() == 1], "weight_decay": 0.0},
        ]
        self._adamw = torch.optim.AdamW(groups, betas=train.betas, eps=train.eps, fused=True)
        self._add_momentum = torch.compile(_add_momentum, dynamic=True, disable=not is_compiled)
        self._apply_update = torch.compile(_apply_update, dynamic=True, disable=not is_compiled)

    @torch.no_grad()
    def step(self, learning_rate: float) -> None:
        """Apply the accumulated gradients."""
        norm = nn.utils.get_total_norm([each.grad for each in self._masters]).float()
        clip = ((self._train.max_grad_norm or math.inf) / (norm + 1e-6)).clamp(max=1)
        self._muon_step(learning_rate, clip)
        self._adamw_step(learning_rate, clip)
        for parameter in self._masters:
            parameter.grad = None

    def _muon_step(self, learning_rate: float, clip: Tensor) -> None:
        # These are tensors, because each new Python number would be compiled again.
        beta = torch.full_like(clip, self._train.muon_momentum)
        decay = torch.full_like(clip, 1 - learning_rate * self._train.weight_decay)
        rate = torch.full_like(clip, learning_rate)
        for parameter, views in self._matrices.items():
            update = parameter.grad
            assert update is not None
            self._add_momentum(_flat(update), _flat(self._momenta[parameter]), clip, beta)
            for view in views(update):
                for stack in view.split(max(1, _STACK_ELEMENTS // view[0].numel())):
                    stack.copy_(_direction(stack.flatten(1, -2)).reshape(stack.shape))
            rounded = None if parameter.dtype == torch.float32 else _flat(parameter)
            self._apply_update(_flat(self._masters[parameter]), rounded, _flat(update), decay, rate)

    def _adamw_step(self, learning_rate: float, clip: Tensor) -> None:
        gradients = [parameter.grad.float() for parameter in self._others]
        torch._foreach_mul_(gradients, clip)
        for parameter, gradient in zip(self._others, gradients, strict=True):
            self._masters[parameter].grad = gradient
        for group in self._adamw.param_groups:
            group["lr"] = learning_rate
        self._adamw.step()
        self._adamw.zero_grad()
        if rounded := [parameter for parameter in self._others if parameter.dtype != torch.float32]:
            torch._foreach_copy_(rounded, [self._masters[parameter] for parameter in rounded])


def _flat(tensor: Tensor) -> Tensor:
    """Return a vector with the memory of `tensor`. It is no autograd view, so that one graph fits all shapes."""
    return tensor.view(-1).detach()


def _add_momentum(gradient: Tensor, momentum: Tensor, clip: Tensor, beta: Tensor) -> None:
    clipped = gradient.float() * clip
    momentum.lerp_(clipped, 1 - beta)
    gradient.copy_(clipped.lerp(momentum, beta))


def _apply_update(
    master: Tensor, rounded: Tensor | None, update: Tensor, decay: Tensor, rate: Tensor
) -> None:
    master.copy_(master * decay - update.float() * rate)
    if rounded is not None:
        rounded.copy_(master)


def _direction(matrices_NRC: Tensor) -> Tensor:
    """Orthogonalize the matrices, and scale them to the size of an AdamW update (arXiv:2502.16982)."""
    linear, cubic, quintic = _COEFFICIENTS
    is_tall = matrices_NRC.shape[1] > matrices_NRC.shape[2]
    x = matrices_NRC.mT if is_tall else matrices_NRC
    x = x / torch.linalg.vector_norm(x, dim=(1, 2), keepdim=True).clamp(min=1e-7)
    for _ in range(_NEWTON_SCHULZ_STEPS):
        gram = x @ x.mT
        x = torch.baddbmm(x, torch.baddbmm(gram, gram, gram, beta=cubic, alpha=quintic), x, beta=linear)
    x *= _ADAMW_RMS * math.sqrt(x.shape[2])
    return x.mT if is_tall else x
