"""Per-expert selection biases of transformers' routers, which affect top-k selection but not routing weights.

Models since DeepSeek-V3 use them for auxiliary-loss-free load balancing (arXiv 2408.15664). Transformers only reads
them; `load_balancing` updates them during training.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

import torch
from torch import nn

if TYPE_CHECKING:
    from moe_fragment.models.moe_layers import ExpertLayer

NAMES = ("e_score_correction_bias", "expert_bias")


@dataclass(frozen=True)
class SelectionBias:
    """Reference to a router's selection bias, a persistent buffer that stays in fp32 under any model dtype."""

    owner: nn.Module
    name: str

    @property
    def values(self) -> torch.Tensor:
        """The per-expert bias that is added to router scores for top-k selection.

        The tensor has one element per expert. Its shape depends on the model architecture.
        """
        return self.owner.get_buffer(self.name)

    @torch.no_grad()
    def update(self, load_E: torch.Tensor, rate: float, present_E: torch.Tensor | None = None) -> None:
        """Raise the bias of underloaded experts by `rate` and lower that of overloaded experts.

        The mean bias is preserved, since a pretrained model's need not be zero. Only experts in `present_E` take
        part.
        """
        present_E = torch.ones_like(load_E, dtype=torch.bool) if present_E is None else present_E
        mean = load_E.double()[present_E].mean()
        step_E = rate * torch.sign(mean - load_E.double()) * present_E
        step_E = (step_E - step_E[present_E].mean()) * present_E
        self.values.add_(step_E.to(self.values).view_as(self.values))


def selection_biases(
    model: nn.Module, layers: Sequence[ExpertLayer], num_experts: int
) -> tuple[SelectionBias | None, ...]:
    """Return the selection bias of each layer, or None for a layer without one of size `num_experts`.

    Biases that a model registers as parameters receive no gradient, and are converted to buffers of the same name.
    """
    return tuple(
        _find_bias(model.get_submodule(layer.name.rpartition(".")[0]), num_experts) for layer in layers
    )


def _find_bias(block: nn.Module, num_experts: int) -> SelectionBias | None:
    for path, values in (*block.named_buffers(), *block.named_parameters()):
        name = path.rpartition(".")[2]
        if name in NAMES and values.numel() == num_experts:
            owner = block.get_submodule(path.rpartition(".")[0])
            if owner._parameters.pop(name, None) is not None:
                owner.register_buffer(name, values.detach())
            return SelectionBias(owner, name)
    return None
