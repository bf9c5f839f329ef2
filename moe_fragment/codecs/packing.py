"""Packs tensors of different dtypes into one byte matrix, to send tokens to remote experts and back.

Each row of the matrix holds one token, without padding. On the way to the experts, a row contains the hidden vector,
the top-k expert ids and their routing weights. An id is negative if that expert is not on the destination cluster.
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
        """The number of bytes of packed data per token."""
        return sum(width * dtype.itemsize for width, dtype in self.columns)

    def join(self, *tensors: torch.Tensor) -> torch.Tensor:
        """Pack `tensors` into one row of bytes per token, without leaving their device.

        Pass one [tokens, width] tensor for each field of the layout. The result is uint8 [tokens, row_bytes].
        """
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
        """Pack `tensors` into one row of bytes per token, and return the result in host memory.

        The result is pinned if the tensors are on a GPU.
        """
        return self.start(*tensors).wait()

    def start(self, *tensors: torch.Tensor) -> HostCopy:
        """Pack `tensors` into one row of bytes per token, and start copying the result to host memory."""
        return HostCopy.of(self.join(*tensors))

    def unpack(self, rows: torch.Tensor, device: torch.device) -> tuple[torch.Tensor, ...]:
        """Split packed token data back into the original tensors, on `device`.

        `rows` has one row of bytes per token. It is moved to `device` in a single copy, and may be reused afterwards.
        """
        if rows.device.type != device.type:
            return self.split(to_device(rows, device))
        rows = to_device(rows, device)
        return tuple(self.column(rows, index) for index in range(len(self.columns)))

    def split(self, rows: torch.Tensor) -> tuple[torch.Tensor, ...]:
        """Invert `join`. A single field shares the memory of `rows`, which must be an allocation of its own."""
        if len(self.columns) == 1:
            ((width, dtype),) = self.columns
            return (rows.reshape(-1).view(dtype).view(-1, width),)
        return tuple(self.column(rows, index) for index in range(len(self.columns)))

    def column(self, rows: torch.Tensor, index: int) -> torch.Tensor:
        """Extract one field, such as the expert ids, from packed token data.

        `rows` has one row of bytes per token. The result is [tokens, width of field `index`], on the same device.
        """
        width, dtype = self.columns[index]
        column = self.column_bytes(rows, index).clone(memory_format=torch.contiguous_format)
        return column.view(-1).view(dtype).view(-1, width)

    def column_bytes(self, rows: torch.Tensor, index: int) -> torch.Tensor:
        """Return a view of the bytes of one field, uint8 [tokens, bytes of field `index`]."""
        start = sum(width * dtype.itemsize for width, dtype in self.columns[:index])
        width, dtype = self.columns[index]
        return rows[:, start : start + width * dtype.itemsize]
