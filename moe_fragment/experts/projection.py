"""The forward and backward pass of one linear layer of a rank's experts, with its bias and LoRA adapter.

peft's `target_parameters` computes `W + B @ A` for every expert in each forward, and a full weight gradient in each
backward. Here an adapter is applied to the tokens instead, `x @ W.T + (x @ A.T) @ B.T`, so no tensor of the size of `W`
is allocated.

Shape suffixes: P token-expert pairs, E experts, I input features, O output features, R adapter rank.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import torch
import torch.nn.functional as F

from moe_fragment.experts.delayed_wgrad import WgradQueue
from moe_fragment.experts.frozen import factor_names, frozen_mm, select_experts
from moe_fragment.experts.kernels import ExpertKernel, kernel_of
from moe_fragment.experts.pairs import Chunk

_RANK_ALIGNMENT = 8
"""The LoRA rank is padded to a multiple of this, because grouped matmul needs 16-byte-aligned strides."""


@dataclass(frozen=True)
class Projection:
    """A linear layer for each expert. Its methods compute outside of autograd.

    Attributes:
        stacks: The parameters, stacked by expert: "weight", and optionally "bias", "lora_A" and "lora_B".
        trained: The keys of the stacks whose gradients `backward` computes.
        delayed: The keys of the stacks whose gradients `backward` leaves to `queue`.
        is_transposed: Whether the weight is stored as [E, I, O] instead of [E, O, I].
        scaling: The factor on the adapter's output, or 0 without an adapter.
    """

    stacks: dict[str, Any]
    trained: tuple[str, ...]
    delayed: tuple[str, ...]
    queue: WgradQueue | None
    is_transposed: bool
    scaling: float
    kernel: ExpertKernel
    _gradients: dict[str, torch.Tensor] = field(default_factory=dict, init=False)

    @staticmethod
    def of(module: Any, name: str, queue: WgradQueue | None) -> Projection:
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
        trainable = [key for key, stack in stacks.items() if stack.requires_grad]
        delayed = tuple(key for key in trainable if queue is not None and queue.accepts(stacks[key]))
        trained = tuple(key for key in trainable if key not in delayed)
        scaling = scalings.get(name, 0.0)
        return Projection(stacks, trained, delayed, queue, module.is_transposed, scaling, kernel_of(module))

    @property
    def is_frozen(self) -> bool:
        """Whether no stack gets a gradient."""
        return not self.trained and not self.delayed

    def trained_stacks(self) -> list[torch.Tensor]:
        """Return the stacks whose gradients are passed to autograd."""
        return [self.stacks[key] for key in self.trained]

    def with_trained_stacks(self, stacks: Sequence[torch.Tensor | None]) -> Projection:
        """Return a copy that has `stacks` in place of `trained_stacks()`, and no gradients yet."""
        return replace(self, stacks=self.stacks | dict(zip(self.trained, stacks, strict=True)))

    def gradients(self) -> list[torch.Tensor]:
        """Return the gradients of `trained_stacks()`. They are zero for the experts that `backward` has not seen."""
        return [self._gradient(key) for key in self.trained]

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
    ) -> torch.Tensor:
        """Record the gradients of the weight and the adapter, and return the gradient of the input, [P, I].

        `inputs` returns the layer's input. It is called only where a weight gradient needs that input.
        """
        if low_rank_PR is None:
            return self._matmul_backward("weight", grad_PO, inputs, chunk)
        grad_PR = self._matmul_backward("lora_B", grad_PO, lambda: low_rank_PR, chunk).mul_(self.scaling)
        adapter_grad_PI = self._matmul_backward("lora_A", grad_PR, inputs, chunk)
        return self._matmul_backward("weight", grad_PO, inputs, chunk).add_(adapter_grad_PI)

    def bias_backward(self, grad_PO: torch.Tensor, chunk: Chunk) -> None:
        """Record the gradient of the bias."""
        experts = len(chunk.pairs.ends_E)
        sums = grad_PO.new_zeros(experts + 1, grad_PO.shape[1])  # The last row takes the padding.
        # Unlike `index_put_`, this variant does not wait for the device to check the range of the indices.
        torch._index_put_impl_(sums, (chunk.pairs.slot_P,), grad_PO, accumulate=True, unsafe=True)
        self._record("bias", sums[:experts], chunk)

    def _is_input_major(self, key: str) -> bool:
        return key == "weight" and self.is_transposed

    def _matmul(self, key: str, rows: torch.Tensor, chunk: Chunk, *, backward: bool) -> torch.Tensor:
        """Multiply inputs, or output gradients if `backward` is set, by the matrices of their experts."""
        stack = select_experts(self.stacks[key], chunk.experts)
        transpose = self._is_input_major(key) == backward
        if key == "weight" and key not in self.trained + self.delayed:
            return frozen_mm(rows, stack, chunk.pairs.ends_E, self.kernel, transpose=transpose)
        return self.kernel.matmul(rows, stack.mT if transpose else stack, chunk.pairs.ends_E)

    def _matmul_backward(
        self, key: str, grad_PO: torch.Tensor, inputs: Callable[[], torch.Tensor], chunk: Chunk
    ) -> torch.Tensor:
        ends_E = chunk.pairs.ends_E
        if key in self.delayed:
            assert self.queue is not None
            operands = (inputs(), grad_PO) if self._is_input_major(key) else (grad_PO, inputs())
            self.queue.enqueue(self.stacks[key], *operands, ends_E, self.kernel.weight_gradient)
        if key not in self.trained:
            return self._matmul(key, grad_PO, chunk, backward=True)
        # Kernels offer their weight gradient only through autograd. The input gradient is `grad @ W`, and
        # backpropagating `x` through that product gives `grad.T @ x`, so no matmul is repeated.
        stack = select_experts(self.stacks[key], chunk.experts).detach().requires_grad_()
        with torch.enable_grad():
            grad_PI = self.kernel.matmul(grad_PO, stack.mT if self._is_input_major(key) else stack, ends_E)
        (gradient,) = torch.autograd.grad(grad_PI, stack, inputs().to(grad_PI.dtype))
        self._record(key, gradient, chunk)
        return grad_PI.detach()

    def _record(self, key: str, gradient: torch.Tensor, chunk: Chunk) -> None:
        if chunk.experts is None:
            self._gradients[key] = gradient
        else:
            self._gradient(key)[chunk.experts] = gradient

    def _gradient(self, key: str) -> torch.Tensor:
        if key not in self._gradients:
            self._gradients[key] = torch.zeros_like(self.stacks[key])
        return self._gradients[key]
