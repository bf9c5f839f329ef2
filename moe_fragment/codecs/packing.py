"""Packs tensors of different dtypes into one byte matrix for expert dispatch and combine.

A dispatched row is one token for one cluster. It holds, without padding, the hidden vector, the K selected expert
ids (negative for experts on other clusters) and the K routing weights.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch

from moe_fragment.codecs.staging import HostCopy, to_device


@dataclass(frozen=True)
class RowLayout:
    """The byte layout of one token's packed data (a row), given as the (width, dtype) of each field (a column)."""

    columns: tuple[tuple[int, torch.dtype], ...]

    @property
    def row_bytes(self) -> int:
        """The size of one packed row in bytes."""
        return sum(width * dtype.itemsize for width, dtype in self.columns)

    def join(self, *tensors: torch.Tensor) -> torch.Tensor:
        """Concatenate one [n, width] tensor per column into uint8 [n, row_bytes], on the tensors' device."""
        parts = [
            tensor.detach()
            .to(dtype)
            .contiguous()
            .view(-1)  # an empty tensor is contiguous at any stride, but a byte view needs stride 1
            .view(torch.uint8)
            .view(-1, width * dtype.itemsize)
            for tensor, (width, dtype) in zip(tensors, self.columns, strict=True)
        ]
        return parts[0] if len(parts) == 1 else torch.cat(parts, dim=1)

    def pack(self, *tensors: torch.Tensor) -> torch.Tensor:
        """Pack the columns and copy the rows to host memory, which is pinned if they come from a GPU."""
        return self.start(*tensors).wait()

    def start(self, *tensors: torch.Tensor) -> HostCopy:
        """Pack the columns and start an asynchronous copy of the rows to host memory."""
        return HostCopy.of(self.join(*tensors))

    def unpack(self, rows: torch.Tensor, device: torch.device) -> tuple[torch.Tensor, ...]:
        """Move packed rows to `device` in one copy and split them into their columns."""
        rows = to_device(rows, device)
        return tuple(self.column(rows, index) for index in range(len(self.columns)))

    def column(self, rows: torch.Tensor, index: int) -> torch.Tensor:
        """Extract column `index` from packed rows as [n, width], on their current device."""
        start = sum(width * dtype.itemsize for width, dtype in self.columns[:index])
        width, dtype = self.columns[index]
        column = rows[:, start : start + width * dtype.itemsize].clone(memory_format=torch.contiguous_format)
        return column.view(-1).view(dtype).view(-1, width)
