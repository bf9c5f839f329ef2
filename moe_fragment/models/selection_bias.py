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

from moe_fragment.codecs import to_device

if TYPE_CHECKING:
    from moe_fragment.models.moe_layers import ExpertLayer

NAMES = ("e_score_correction_bias", "expert_bias")


@dataclass(frozen=True)
class SelectionBias:
    """A handle to the per-expert bias that a router adds to its scores before top-k selection.

    The bias is the persistent buffer `name` of the module `owner`. It stays in fp32 regardless of the model's dtype.
    """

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
        """Adjust the router's per-expert biases to balance the load.

        Experts with a below-average load in `load_E` gain `rate`, and those with an above-average load lose `rate`. The
        changes are then centered, so that the mean bias keeps its pretrained value, which may be nonzero.

        `present_E` is a boolean mask of the experts to compare and update. None selects all experts.
        """
        present_E = torch.ones_like(load_E, dtype=torch.bool) if present_E is None else present_E
        mean = load_E.double()[present_E].mean()
        step_E = rate * torch.sign(mean - load_E.double()) * present_E
        step_E = (step_E - step_E[present_E].mean()) * present_E
        values = self.values
        values.add_(to_device(step_E.to(values.dtype), values.device).view_as(values))


def selection_biases(
    model: nn.Module, layers: Sequence[ExpertLayer], num_experts: int
) -> tuple[SelectionBias | None, ...]:
    """Find the load-balancing bias of the router in each MoE layer.

    The result has one entry per layer. An entry is None if the router has no bias with `num_experts` elements.

    These biases receive no gradient. Any bias that the model registers as a parameter is therefore converted to a
    buffer of the same name.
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
