"""The quantized weights of frozen experts and their grouped matmul, for owned experts and for replicas.

Each matmul dequantizes the weights piece by piece and keeps none of them, so the backward pass dequantizes again.

Shape symbols in this module: P token-expert pairs, E experts, I input features, O output features.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from itertools import pairwise

import torch

from moe_fragment.codecs.weight_quantization import dequantize
from moe_fragment.experts.grouped_matmul import GroupedMatmul, PieceMatmul
from moe_fragment.wire_formats.blocks import WeightFormat, experts_per_piece


@dataclass(frozen=True)
class QuantizedWeight:
    """The quantized, frozen weight matrices of several experts."""

    payloads: torch.Tensor
    """uint8 [experts, bytes]."""
    layout: WeightFormat
    shape: torch.Size
    """The shape of one expert's matrix in the model."""
    requires_grad = False

    def matmul(
        self,
        x_PI: torch.Tensor,
        ends_E: torch.Tensor,
        kernel: GroupedMatmul,
        *,
        transpose: bool,
        matmul_into: PieceMatmul | None = None,
    ) -> torch.Tensor:
        """Multiply each token by its expert's dequantized weight matrix, outside of autograd.

        `x_PI` is [tokens, input features], sorted by expert. `ends_E` holds the cumulative token counts of the experts.
        If `transpose` is true, each weight matrix is transposed first. An accelerator uses `matmul_into`, if there is
        one, for a layer of several pieces, and `kernel` otherwise.
        """
        if not len(x_PI):
            return x_PI.new_empty(0, self._outputs(transpose))
        if x_PI.is_cpu:
            return self._matmul_by_expert(x_PI, ends_E, transpose)
        return self._matmul_in_pieces(x_PI, ends_E, kernel, transpose, matmul_into)

    def _matmul_by_expert(self, x_PI: torch.Tensor, ends_E: torch.Tensor, transpose: bool) -> torch.Tensor:
        """Multiply each matrix while it is still in the CPU's cache, and skip experts without tokens."""
        y_PO = x_PI.new_empty(len(x_PI), self._outputs(transpose))
        buffer = x_PI.new_empty(0, dtype=torch.float32)
        for payload, (start, end) in zip(self.payloads, pairwise([0, *ends_E.tolist()]), strict=True):
            if start < end:
                weight = dequantize(payload, self.layout, self.shape, x_PI.dtype, buffer=buffer)
                torch.mm(x_PI[start:end], weight.mT if transpose else weight, out=y_PO[start:end])
        return y_PO

    def _matmul_in_pieces(
        self,
        x_PI: torch.Tensor,
        ends_E: torch.Tensor,
        kernel: GroupedMatmul,
        transpose: bool,
        matmul_into: PieceMatmul | None = None,
    ) -> torch.Tensor:
        """Run one grouped matmul for each piece of consecutive experts. Each touches only the rows of its experts."""
        experts = len(self.payloads)
        size = experts_per_piece(experts, self.shape.numel(), x_PI.itemsize)
        if size == experts:
            return kernel(x_PI, self._decode(self.payloads, x_PI.dtype, transpose), ends_E)
        x_PI = x_PI.contiguous()
        y_PO = x_PI.new_empty(len(x_PI), self._outputs(transpose))
        multiply = matmul_into or partial(_matmul_slice, kernel, [0, *ends_E.tolist()])
        for first in range(0, experts, size):
            payloads = self.payloads[first : first + size]
            multiply(y_PO, x_PI, self._decode(payloads, x_PI.dtype, transpose), ends_E, first)
        return y_PO

    def _decode(self, payloads: torch.Tensor, dtype: torch.dtype, transpose: bool) -> torch.Tensor:
        weight = dequantize(payloads, self.layout, self.shape, dtype)
        return weight.mT if transpose else weight

    def _outputs(self, transpose: bool) -> int:
        return self.shape[0 if transpose else 1]


def _matmul_slice(
    kernel: GroupedMatmul,
    offsets: list[int],
    y_PO: torch.Tensor,
    x_PI: torch.Tensor,
    weight_EIO: torch.Tensor,
    ends_E: torch.Tensor,
    first: int,
) -> None:
    """Compute a `PieceMatmul` with the experts' row `offsets` on the host.

    Reading them waits for the device once. torch's kernel does that itself wherever it is not fused.
    """
    last = first + len(weight_EIO)
    start = offsets[first]
    end = offsets[last]
    if start < end:
        y_PO[start:end] = kernel(x_PI[start:end], weight_EIO, ends_E[first:last] - start)
