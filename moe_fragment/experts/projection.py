"""The forward and backward pass of one linear layer of a rank's experts, with its bias and LoRA adapter.

peft's `target_parameters` computes `W + B @ A` for every expert in each forward, and a full weight gradient in each
backward. Here an adapter is applied to the tokens instead, `x @ W.T + (x @ A.T) @ B.T`, so no tensor of the size of `W`
is allocated.

Shape suffixes: P token-expert pairs, E experts, I input features, O output features, R adapter rank.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F

from moe_fragment.experts.frozen import factor_names, frozen_mm, select_experts
from moe_fragment.experts.grouped_matmul import MatmulKernel
from moe_fragment.experts.pairs import Chunk
from moe_fragment.experts.quantized_weight import QuantizedWeight

_RANK_ALIGNMENT = 8
"""The LoRA rank is padded to a multiple of this, because grouped matmul needs 16-byte-aligned strides."""


class Operands(NamedTuple):
    """What the gradient of one stack is computed from: `left.T @ right` per expert, or for a bias the sum of `left`."""

    projection: str
    key: str
    left: torch.Tensor
    right: torch.Tensor | None


Record = Callable[[Operands], None]


@dataclass(frozen=True)
class Projection:
    """A linear layer for each expert. Its methods compute outside of autograd, and have no side effects.

    Attributes:
        name: The name of the weight in the experts module.
        stacks: The parameters, stacked by expert: "weight", and optionally "bias", "lora_A" and "lora_B".
        trained: The keys of the stacks that need a gradient.
        is_transposed: Whether the weight is stored as [E, I, O] instead of [E, O, I].
        scaling: The factor on the adapter's output, or 0 without an adapter.
    """

    name: str
    stacks: dict[str, Any]
    trained: tuple[str, ...]
    is_transposed: bool
    scaling: float
    kernel: MatmulKernel

    @staticmethod
    def of(module: Any, name: str, kernel: MatmulKernel) -> Projection:
        """Return the projection `name` of an experts module."""
        stacks = {"weight": getattr(module, name)}
        if module.has_bias:
            stacks["bias"] = getattr(module, f"{name}_bias")
        scalings = vars(module).get("lora_scaling", {})
        if name in scalings:
            a_ERI, b_EOR = (getattr(module, factor) for factor in factor_names(name))
            if padding := -a_ERI.shape[1] % _RANK_ALIGNMENT:
                a_ERI = F.pad(a_ERI, (0, 0, 0, padding))
                b_EOR = F.pad(b_EOR, (0, padding))
            stacks["lora_A"] = a_ERI
            stacks["lora_B"] = b_EOR
        trained = tuple(key for key, stack in stacks.items() if stack.requires_grad)
        return Projection(name, stacks, trained, module.is_transposed, scalings.get(name, 0.0), kernel)

    def is_traceable(self, x: torch.Tensor) -> bool:
        """Return whether a compiled graph can multiply inputs like `x`. Converting a weight takes a loop."""
        weight = self.stacks["weight"]
        return (
            self.kernel.is_traceable and not isinstance(weight, QuantizedWeight) and weight.dtype == x.dtype
        )

    def with_stacks(self, keys: Sequence[str], stacks: Sequence[torch.Tensor | None]) -> Projection:
        """Return a copy that has other stacks under `keys`."""
        return replace(self, stacks=self.stacks | dict(zip(keys, stacks, strict=True)))

    def low_rank(self, x_PI: torch.Tensor, chunk: Chunk) -> torch.Tensor | None:
        """Return `scaling * x @ A.T`, [P, R], or None without an adapter."""
        if "lora_A" not in self.stacks:
            return None
        return self._matmul("lora_A", x_PI, chunk, backward=False).mul_(self.scaling)

    def bias(self, chunk: Chunk) -> torch.Tensor | None:
        """Return the bias of each pair's expert, [P, O], or None if the layer has no bias."""
        if "bias" not in self.stacks:
            return None
        bias_EO = select_experts(self.stacks["bias"], chunk.experts)
        slot_P = chunk.pairs.slot_P
        if chunk.pairs.is_padding_P1 is not None:
            slot_P = slot_P.clamp_max(len(bias_EO) - 1)
        return bias_EO.index_select(0, slot_P)

    def forward(
        self,
        x_PI: torch.Tensor,
        low_rank_PR: torch.Tensor | None,
        chunk: Chunk,
        *,
        bias_weights_P1: torch.Tensor | None = None,
    ) -> torch.Tensor:
        """Return the layer's output [P, O]. `low_rank_PR` is the result of `low_rank`.

        If the rows of `x_PI` are already weighted, `bias_weights_P1` applies the same weights to the bias.
        """
        y_PO = self._matmul("weight", x_PI, chunk, backward=False)
        if low_rank_PR is not None:
            y_PO += self._matmul("lora_B", low_rank_PR, chunk, backward=False)
        if (bias_PO := self.bias(chunk)) is not None:
            y_PO += bias_PO if bias_weights_P1 is None else bias_PO.mul_(bias_weights_P1)
        return y_PO

    def input_gradient(self, grad_PO: torch.Tensor, chunk: Chunk) -> torch.Tensor:
        """Return the gradient of the input [P, I] without computing any other gradient."""
        grad_PI = self._matmul("weight", grad_PO, chunk, backward=True)
        if "lora_A" in self.stacks:
            grad_PR = self._matmul("lora_B", grad_PO, chunk, backward=True)
            grad_PI.add_(self._matmul("lora_A", grad_PR, chunk, backward=True), alpha=self.scaling)
        return grad_PI

    def backward(
        self,
        grad_PO: torch.Tensor,
        inputs: Callable[[], torch.Tensor],
        low_rank_PR: torch.Tensor | None,
        chunk: Chunk,
        record: Record,
    ) -> torch.Tensor:
        """Record the operands of the weight's and the adapter's gradients, and return the input's gradient, [P, I].

        `inputs` returns the layer's input. It is called only where a weight gradient needs that input.
        """
        if low_rank_PR is None:
            return self._matmul_backward("weight", grad_PO, inputs, chunk, record)
        grad_PR = self._matmul_backward("lora_B", grad_PO, lambda: low_rank_PR, chunk, record)
        adapter_grad_PI = self._matmul_backward("lora_A", grad_PR.mul_(self.scaling), inputs, chunk, record)
        return self._matmul_backward("weight", grad_PO, inputs, chunk, record).add_(adapter_grad_PI)

    def _is_input_major(self, key: str) -> bool:
        return key == "weight" and self.is_transposed

    def _matmul(self, key: str, rows: torch.Tensor, chunk: Chunk, *, backward: bool) -> torch.Tensor:
        """Multiply inputs, or output gradients if `backward` is set, by the matrices of their experts."""
        stack = select_experts(self.stacks[key], chunk.experts)
        transpose = self._is_input_major(key) == backward
        if key == "weight" and key not in self.trained:
            return frozen_mm(rows, stack, chunk.pairs.ends_E, self.kernel, transpose=transpose)
        return self.kernel.apply(rows, stack.mT if transpose else stack, chunk.pairs.ends_E)

    def _matmul_backward(
        self,
        key: str,
        grad_PO: torch.Tensor,
        inputs: Callable[[], torch.Tensor],
        chunk: Chunk,
        record: Record,
    ) -> torch.Tensor:
        if key in self.trained and self._is_input_major(key):
            record(Operands(self.name, key, inputs(), grad_PO))
        elif key in self.trained:
            record(Operands(self.name, key, grad_PO, inputs()))
        return self._matmul(key, grad_PO, chunk, backward=True)
