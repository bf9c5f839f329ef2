"""The quantized weights of frozen experts and their grouped matmul, for owned experts and for replicas.

Each matmul dequantizes the weights piece by piece and keeps none of them, so the backward pass dequantizes again.

Shape symbols in this module: P token-expert pairs, E experts, I input features, O output features.
"""

from __future__ import annotations

from dataclasses import dataclass
from itertools import pairwise

import torch

from moe_fragment.codecs.weight_quantization import dequantize
from moe_fragment.experts.kernels import GroupedMatmul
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
        self, x_PI: torch.Tensor, ends_E: torch.Tensor, kernel: GroupedMatmul, *, transpose: bool
    ) -> torch.Tensor:
        """Multiply each token by its expert's dequantized weight matrix, outside of autograd.

        `x_PI` is [tokens, input features], sorted by expert. `ends_E` holds the cumulative token counts of the experts.
        If `transpose` is true, each weight matrix is transposed first.
        """
        if not len(x_PI):
            return x_PI.new_empty(0, self._outputs(transpose))
        if x_PI.is_cpu:
            return self._matmul_by_expert(x_PI, ends_E, transpose)
        return self._matmul_in_pieces(x_PI, ends_E, kernel, transpose)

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
        self, x_PI: torch.Tensor, ends_E: torch.Tensor, kernel: GroupedMatmul, transpose: bool
    ) -> torch.Tensor:
        """Run one grouped matmul for each piece of consecutive experts, without reading `ends_E` on the host.

        Slicing a piece's tokens would wait for the device, so a gather moves them to the front instead. The kernel
        skips the rows after them. Their undefined results are overwritten by later pieces, or go to a spare row.
        """
        experts = len(self.payloads)
        size = experts_per_piece(experts, self.shape.numel(), x_PI.itemsize)
        if size == experts:
            return kernel(x_PI, self._decode(self.payloads, x_PI.dtype, transpose), ends_E)
        pairs = len(x_PI)
        positions_P = torch.arange(pairs, device=x_PI.device)
        y_PO = x_PI.new_empty(pairs + 1, self._outputs(transpose))
        y_PO[:pairs] = kernel(x_PI, self._decode(self.payloads[:size], x_PI.dtype, transpose), ends_E[:size])
        for first in range(size, experts, size):
            piece = slice(first, first + size)
            start = ends_E[first - 1]
            rows_P = positions_P + start
            weight_EIO = self._decode(self.payloads[piece], x_PI.dtype, transpose)
            piece_PO = kernel(x_PI.index_select(0, rows_P % pairs), weight_EIO, ends_E[piece] - start)
            y_PO.index_copy_(0, rows_P.clamp_max_(pairs), piece_PO)
            del weight_EIO, piece_PO  # before the next piece is allocated
        # Autograd forbids in-place changes to a view that a custom function returns.
        return y_PO[:pairs].detach()

    def _decode(self, payloads: torch.Tensor, dtype: torch.dtype, transpose: bool) -> torch.Tensor:
        weight = dequantize(payloads, self.layout, self.shape, dtype)
        return weight.mT if transpose else weight

    def _outputs(self, transpose: bool) -> int:
        return self.shape[0 if transpose else 1]
