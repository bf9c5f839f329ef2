"""Rows of tokens in fewer bits: `RowLayout` for a vector in a row format, with other columns beside it as they are.

Every row has scales of its own, so that none depends on what travels with it, and the same rows give the same bytes
when a recompute sends them again. An integer format has a byte for the row's exponent, a byte for how far each block's
scale is below it, in eighths, and then the codes. NaN or infinity anywhere in a row takes the highest exponent: no
channel of it arrives finite, and the step's verdict sees it.

Legend: N rows, D channels, B blocks of W channels.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable
from typing import Protocol

import torch
from torch.nn import functional

from moe_fragment.codecs.bits import pack, unpack
from moe_fragment.codecs.blocks import absmax, inverse
from moe_fragment.codecs.packing import RowLayout
from moe_fragment.codecs.scratch import Scratch
from moe_fragment.codecs.staging import HostCopy
from moe_fragment.settings.codec_stages import block_count, packed_bytes
from moe_fragment.settings.dispatch_quantization import RowFormat

Column = tuple[int, torch.dtype]
_ROTATED = 128
"""Channels that a rotation mixes, or fewer in a narrower row."""
_PART = 1 << 17
"""Channels that host memory encodes at a time."""
_EXPONENT, _EIGHTH = 23, 20
"""Lowest bit of an fp32 number's exponent, and of three more that tell a scale from the next."""
_TWO = 128 << _EXPONENT - _EIGHTH
"""The number 2 down to that bit: what a row's largest channel is less than, in units of its power of two."""


class VectorLayout:
    """A row on the wire: its vector in a row format, then `beside`, columns that stay exact.

    Args:
        form: of the vector.
        width: D.
        dtype: that the vector has, and gets back.
        beside: (width, dtype) of each other column.
    """

    def __init__(self, form: RowFormat, width: int, dtype: torch.dtype, *beside: Column) -> None:
        self._coder: _Coder = (_Floats if form.block is None else _Integers)(form, width, dtype)
        self._layout = RowLayout((*self._coder.columns, *beside))

    @property
    def row_bytes(self) -> int:
        """Bytes of one row."""
        return self._layout.row_bytes

    def start(self, rows_ND: torch.Tensor, *beside: torch.Tensor) -> HostCopy:
        """Rows, uint8 [N, row_bytes], on their way to host memory."""
        return self._layout.start(*self._coder.encode(rows_ND), *beside)

    def unpack(self, packed: torch.Tensor, device: torch.device) -> tuple[torch.Tensor, ...]:
        """What `start` was given, as far as the format keeps it, on `device`."""
        columns, coded = self._layout.unpack(packed, device), len(self._coder.columns)
        return self._coder.decode(*columns[:coded]), *columns[coded:]

    def beside(self, packed: torch.Tensor, index: int) -> torch.Tensor:
        """One of the other columns, where the rows are."""
        return self._layout.column(packed, len(self._coder.columns) + index)


class _Coder(Protocol):
    """Of vectors of one width and dtype."""

    columns: tuple[Column, ...]

    def encode(self, rows_ND: torch.Tensor) -> tuple[torch.Tensor, ...]:
        """A matrix for each of `columns`."""

    def decode(self, *columns: torch.Tensor) -> torch.Tensor:
        """Back to [N, D]."""


class _Floats:
    """As they are, or in bf16 if that is narrower."""

    def __init__(self, form: RowFormat, width: int, dtype: torch.dtype) -> None:
        narrows = form.bits is not None and 8 * dtype.itemsize > form.bits
        self._dtype = dtype
        self.columns: tuple[Column, ...] = ((width, torch.bfloat16 if narrows else dtype),)

    def encode(self, rows_ND: torch.Tensor) -> tuple[torch.Tensor, ...]:
        return (rows_ND,)

    def decode(self, *columns: torch.Tensor) -> torch.Tensor:
        return columns[0].to(self._dtype)


class _Integers:
    """Levels on each side of zero that end at a block's largest magnitude, or up to an eighth above.

    Gradients are rounded to the nearest too: of recorded ones, what is summed from them over tokens ends 1.2 to 1.4
    times as far off with stochastic rounding.
    """

    def __init__(self, form: RowFormat, width: int, dtype: torch.dtype) -> None:
        assert form.bits is not None
        assert form.block is not None
        self._bits, self._block, self._rotated = form.bits, form.block, form.rotated
        self._levels = 2 ** (form.bits - 1) - 1
        self._width, self._dtype = width, dtype
        self._blocks = block_count(width, form.block)
        self.columns: tuple[Column, ...] = (
            (1, torch.uint8),
            (self._blocks, torch.uint8),
            (packed_bytes(width, form.bits), torch.int8 if form.bits == 8 else torch.uint8),
        )

    def encode(self, rows_ND: torch.Tensor) -> tuple[torch.Tensor, ...]:
        return _by_parts(self._encode, rows_ND.detach())

    def decode(self, *columns: torch.Tensor) -> torch.Tensor:
        return _by_parts(self._decode, *columns)[0]

    def _encode(self, rows_ND: torch.Tensor) -> tuple[torch.Tensor, ...]:
        values_ND = rows_ND.float()
        values_NBW = self._in_blocks(rotate(values_ND) if self._rotated else values_ND)
        largest_NB = absmax(values_NBW.reshape(-1, self._block)).view(-1, self._blocks)
        exponent_N1 = (largest_NB.amax(1, keepdim=True).view(torch.int32) >> _EXPONENT).to(torch.uint8)
        eighths_NB = (largest_NB / _power(exponent_N1)).view(torch.int32) >> _EIGHTH
        below_NB = (_TWO - 1 - eighths_NB).clamp_(0, 255).to(torch.uint8)
        levels_NBW = (values_NBW * inverse(self._scales(exponent_N1, below_NB))).round_().to(torch.int8)
        return exponent_N1, below_NB, self._pack(levels_NBW.flatten(1))

    def _decode(
        self, exponent_N1: torch.Tensor, below_NB: torch.Tensor, packed: torch.Tensor
    ) -> tuple[torch.Tensor]:
        values_NBW = self._in_blocks(self._unpack(packed)) * self._scales(exponent_N1, below_NB)
        values_ND = values_NBW.flatten(1)[:, : self._width]
        return ((rotate(values_ND, back=True) if self._rotated else values_ND).to(self._dtype).contiguous(),)

    def _scales(self, exponent_N1: torch.Tensor, below_NB: torch.Tensor) -> torch.Tensor:
        """What one level stands for, fp32 [N, B, 1]: 0 in a row of zeros, infinite in one that is not finite."""
        end_NB = (_TWO - below_NB.to(torch.int32) << _EIGHTH).view(torch.float32)
        return (end_NB / self._levels * _power(exponent_N1)).unsqueeze(2)

    def _in_blocks(self, matrix: torch.Tensor) -> torch.Tensor:
        """[N, D or more] as [N, B, W], with zeros after the last channel."""
        whole = self._blocks * self._block
        matrix = matrix[:, :whole]
        if matrix.shape[1] < whole:
            matrix = functional.pad(matrix, (0, whole - matrix.shape[1]))
        return matrix.reshape(-1, self._blocks, self._block)

    def _pack(self, levels: torch.Tensor) -> torch.Tensor:
        """int8 [N, D or more] as it travels."""
        taken = packed_bytes(self._width, self._bits)
        if self._bits == 8:
            return levels[:, :taken]
        codes = (levels[:, : taken * 8 // self._bits] + self._levels).view(torch.uint8)
        packed = codes.new_empty(len(codes), taken)
        pack(codes.view(-1), self._bits, packed.view(-1))
        return packed

    def _unpack(self, packed: torch.Tensor) -> torch.Tensor:
        if self._bits == 8:
            return packed
        codes = packed.new_empty(len(packed), packed.shape[1] * 8 // self._bits)
        unpack(packed.view(-1), self._bits, codes.view(-1), Scratch())
        return codes.view(torch.int8) - self._levels


def _by_parts(
    call: Callable[..., tuple[torch.Tensor, ...]], *matrices: torch.Tensor
) -> tuple[torch.Tensor, ...]:
    """`call` for a few rows at a time, in host memory: what it works with then stays in the processor's cache."""
    rows = max(1, _PART // max(matrix.shape[1] for matrix in matrices))
    if matrices[0].device.type != "cpu" or len(matrices[0]) <= rows:
        return call(*matrices)
    parts = [call(*part) for part in zip(*(matrix.split(rows) for matrix in matrices), strict=True)]
    return tuple(torch.cat(column) for column in zip(*parts, strict=True))


def _power(exponent_N1: torch.Tensor) -> torch.Tensor:
    """The fp32 number whose exponent field this is: a power of two, 0, or infinity."""
    return (exponent_N1.to(torch.int32) << _EXPONENT).view(torch.float32)


def rotate(rows_ND: torch.Tensor, *, back: bool = False) -> torch.Tensor:
    """Each 128 channels of fp32 rows through a Hadamard matrix, which leaves lengths and differences as they are.

    Where the width is no multiple, the last 128 channels go through it too, though some of them have been there: that
    can be turned back like the rest, and takes no room for channels that nobody has.
    """
    width = rows_ND.shape[1]
    size = min(_ROTATED, 1 << width.bit_length() - 1)
    matrix = _hadamard(size, rows_ND.device)
    whole = width // size * size
    with torch.autocast(rows_ND.device.type, enabled=False):
        if whole == width:
            return (rows_ND.reshape(-1, size) @ matrix).view(-1, width)
        rows_ND = rows_ND.clone()
        parts = slice(0, whole), slice(width - size, width)
        for part in reversed(parts) if back else parts:
            rows_ND[:, part] = (rows_ND[:, part].reshape(-1, size) @ matrix).view(len(rows_ND), -1)
    return rows_ND


@functools.cache
def _hadamard(size: int, device: torch.device) -> torch.Tensor:
    """fp32 [size, size], its own inverse; made on the device, as a copy to it would be waited for."""
    matrix = torch.ones(1, 1, device=device)
    while len(matrix) < size:
        matrix = torch.cat([torch.cat([matrix, matrix], 1), torch.cat([matrix, -matrix], 1)])
    return matrix / math.sqrt(size)
