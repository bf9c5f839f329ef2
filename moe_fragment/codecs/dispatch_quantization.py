"""Quantizes the hidden vectors that expert dispatch and combine send between clusters.

Each token is one row and has its own scales. Its encoding therefore does not depend on the batch, and activation
checkpointing reproduces it exactly.

Integer formats split a row into blocks. One byte per row stores the fp32 exponent of the row's largest magnitude. One
byte per block stores the block's scale relative to that exponent. There are eight possible scales per power of two.

A row with NaN or infinity gets the maximum exponent. All its channels then decode as non-finite, so the fleet discards
the training step.

Shapes: N rows, D channels, B blocks of W channels.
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
from moe_fragment.codecs.staging import HostCopy, to_device
from moe_fragment.compilation.region import Region
from moe_fragment.wire_formats.codec_stages import block_count, packed_bytes
from moe_fragment.wire_formats.rows import RowFormat

Column = tuple[int, torch.dtype]
_ROTATION_SIZE = 128
"""The maximum number of channels that one Hadamard rotation mixes."""
_CHUNK_ELEMENTS = 1 << 17
"""The number of elements processed per chunk on the CPU."""
_EXPONENT, _EIGHTH = 23, 20
"""Right shifts of an fp32 bit pattern: `_EXPONENT` drops the mantissa, and `_EIGHTH` keeps its top three bits."""
_TWO = 128 << _EXPONENT - _EIGHTH
"""The fp32 bit pattern of 2.0, keeping only the exponent and the top three mantissa bits.
Block scales are stored as offsets below this value, because each row is normalized to magnitudes below 2.
"""


class VectorLayout:
    """The wire layout of one token: a quantized hidden vector followed by unquantized extra columns.

    Args:
        form: the quantization format.
        width, dtype: the hidden size D, and the vector's dtype before encoding and after decoding.
        beside: the (width, dtype) of each extra column, such as expert ids or routing weights.
    """

    def __init__(self, form: RowFormat, width: int, dtype: torch.dtype, *beside: Column) -> None:
        self._coder: _Coder = (_Floats if form.block is None else _Integers)(form, width, dtype)
        self._layout = RowLayout((*self._coder.columns, *beside))

    @property
    def row_bytes(self) -> int:
        """The number of bytes of packed data per token."""
        return self._layout.row_bytes

    def start(self, rows_ND: torch.Tensor, *beside: torch.Tensor) -> HostCopy:
        """Quantize hidden vectors [N tokens, D], and start copying them to host memory.

        `beside` holds per-token tensors to include unquantized, such as expert ids. Everything is packed into one uint8
        tensor [N, row_bytes].
        """
        return self._layout.start(*self._coder.encode(rows_ND), *beside)

    def unpack(self, packed: torch.Tensor, device: torch.device) -> tuple[torch.Tensor, ...]:
        """Decode packed token data on `device`.

        Return the dequantized hidden vectors, followed by the tensors that were packed with them, such as expert ids.
        """
        coded = len(self._coder.columns)
        if isinstance(self._coder, _Floats):
            columns = self._layout.unpack(packed, device)
            return self._coder.decode(*columns[:coded]), *columns[coded:]
        # Single bytes need no alignment, so they are decoded where they are.
        packed = to_device(packed, device)
        encoded = [self._layout.column_bytes(packed, index) for index in range(coded)]
        beside = [self._layout.column(packed, index) for index in range(coded, len(self._layout.columns))]
        return self._coder.decode(*encoded), *beside

    def beside(self, packed: torch.Tensor, index: int) -> torch.Tensor:
        """Extract a tensor that was packed alongside the hidden vectors, such as the expert ids.

        `index` selects among these extra tensors, in packing order. The result is on the same device as `packed`.
        """
        return self._layout.column(packed, len(self._coder.columns) + index)


class _Coder(Protocol):
    """Quantizes hidden vectors of a fixed width and dtype."""

    columns: tuple[Column, ...]

    def encode(self, rows_ND: torch.Tensor) -> tuple[torch.Tensor, ...]:
        """Encode hidden vectors [tokens, hidden size] as the tensors to send, such as scales and quantized values.

        `self.columns` gives the width and dtype of each returned tensor.
        """

    def decode(self, *columns: torch.Tensor) -> torch.Tensor:
        """Reconstruct the hidden vectors [tokens, hidden size] from the tensors that `encode` returned."""


class _Floats:
    """Encodes hidden vectors as floating-point values.

    If the format is bf16, wider dtypes such as fp32 are downcast. Otherwise the vectors keep their dtype.
    """

    def __init__(self, form: RowFormat, width: int, dtype: torch.dtype) -> None:
        narrows = form.bits is not None and 8 * dtype.itemsize > form.bits
        self._dtype = dtype
        self.columns: tuple[Column, ...] = ((width, torch.bfloat16 if narrows else dtype),)

    def encode(self, rows_ND: torch.Tensor) -> tuple[torch.Tensor, ...]:
        return (rows_ND,)

    def decode(self, *columns: torch.Tensor) -> torch.Tensor:
        return columns[0].to(self._dtype)


class _Integers:
    """Quantizes hidden vectors to signed integers, with one scale per block of channels.

    Each scale is stored in one byte, which rounds the scale up by at most 12.5%.

    Activations and gradients are both rounded to the nearest integer. Stochastic rounding was less accurate in
    measurements: after summing gradients over tokens, the error was 20 to 40% higher.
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
        return _apply_in_chunks(self._encode, rows_ND.detach())

    def decode(self, *columns: torch.Tensor) -> torch.Tensor:
        return _apply_in_chunks(self._decode, *columns)[0]

    def _encode(self, rows_ND: torch.Tensor) -> tuple[torch.Tensor, ...]:
        exponent_N1, offset_NB, levels_ND = _quantize(
            self, rotate(rows_ND.float()) if self._rotated else rows_ND
        )
        return exponent_N1, offset_NB, self._pack(levels_ND)

    def quantize(self, rows_ND: torch.Tensor) -> tuple[torch.Tensor, ...]:
        """Return the rows' exponents, the blocks' offsets, and the values as int8 levels."""
        values_NBW = self._in_blocks(rows_ND.float())
        largest_NB = absmax(values_NBW.reshape(-1, self._block)).view(-1, self._blocks)
        exponent_N1 = (largest_NB.amax(1, keepdim=True).view(torch.int32) >> _EXPONENT).to(torch.uint8)
        eighths_NB = (largest_NB / _power(exponent_N1)).view(torch.int32) >> _EIGHTH
        offset_NB = (_TWO - 1 - eighths_NB).clamp_(0, 255).to(torch.uint8)
        levels_NBW = (values_NBW * inverse(self._scales(exponent_N1, offset_NB))).round_().to(torch.int8)
        return exponent_N1, offset_NB, levels_NBW.flatten(1)

    def _decode(
        self, exponent_N1: torch.Tensor, offset_NB: torch.Tensor, packed: torch.Tensor
    ) -> tuple[torch.Tensor]:
        values_ND = _dequantize(self, exponent_N1, offset_NB, self._unpack(packed))
        values_ND = values_ND[:, : self._width]  # Inductor miscompiles this slice on a CPU.
        return ((rotate(values_ND, back=True).to(self._dtype) if self._rotated else values_ND).contiguous(),)

    def dequantize(
        self, exponent_N1: torch.Tensor, offset_NB: torch.Tensor, levels_ND: torch.Tensor
    ) -> torch.Tensor:
        """Invert `quantize`. The result has whole blocks, and is in fp32 if it has yet to be rotated back."""
        values_NBW = self._in_blocks(levels_ND) * self._scales(exponent_N1, offset_NB)
        return values_NBW.flatten(1).to(torch.float32 if self._rotated else self._dtype)

    def _scales(self, exponent_N1: torch.Tensor, offset_NB: torch.Tensor) -> torch.Tensor:
        """Decode the quantization scales, as fp32 [tokens, blocks, 1].

        The scales are stored as one exponent per token and one offset per block. An all-zero token gets scales of 0. A
        token that contains NaN or infinity gets infinite scales.
        """
        end_NB = (_TWO - offset_NB.to(torch.int32) << _EIGHTH).view(torch.float32)
        return (end_NB / self._levels * _power(exponent_N1)).unsqueeze(2)

    def _in_blocks(self, matrix: torch.Tensor) -> torch.Tensor:
        """Reshape `matrix` from [tokens, channels] to [tokens, quantization blocks, block size].

        An incomplete last block is padded with zeros. Any channels beyond the last block are dropped.
        """
        padded_width = self._blocks * self._block
        matrix = matrix[:, :padded_width]
        if matrix.shape[1] < padded_width:
            matrix = functional.pad(matrix, (0, padded_width - matrix.shape[1]))
        return matrix.reshape(-1, self._blocks, self._block)

    def _pack(self, levels: torch.Tensor) -> torch.Tensor:
        """Pack quantized values into bytes for sending.

        `levels` is int8 with one row per token. A row may have padding beyond the hidden size.
        """
        num_bytes = packed_bytes(self._width, self._bits)
        if self._bits == 8:
            return levels[:, :num_bytes]
        codes = (levels[:, : num_bytes * 8 // self._bits] + self._levels).view(torch.uint8)
        packed = codes.new_empty(len(codes), num_bytes)
        pack(codes.view(-1), self._bits, packed.view(-1))
        return packed

    def _unpack(self, packed: torch.Tensor) -> torch.Tensor:
        if self._bits == 8:
            return packed.view(torch.int8)
        codes = packed.new_empty(len(packed), packed.shape[1] * 8 // self._bits)
        unpack(packed.reshape(-1), self._bits, codes.view(-1), Scratch())
        return codes.view(torch.int8) - self._levels


_quantize = Region(_Integers.quantize, "dispatch quantization", {"rows_ND": [0]})
_dequantize = Region(
    _Integers.dequantize, "dispatch dequantization", {"exponent_N1": [0], "offset_NB": [0], "levels_ND": [0]}
)


def _apply_in_chunks(
    call: Callable[..., tuple[torch.Tensor, ...]], *matrices: torch.Tensor
) -> tuple[torch.Tensor, ...]:
    """Compute `call(*matrices)` in chunks of rows, and concatenate the results.

    The chunks are sized to fit the CPU cache. Tensors on an accelerator are not chunked.
    """
    rows = max(1, _CHUNK_ELEMENTS // max(matrix.shape[1] for matrix in matrices))
    if matrices[0].device.type != "cpu" or len(matrices[0]) <= rows:
        return call(*matrices)
    parts = [call(*part) for part in zip(*(matrix.split(rows) for matrix in matrices), strict=True)]
    return tuple(torch.cat(column) for column in zip(*parts, strict=True))


def _power(exponent_N1: torch.Tensor) -> torch.Tensor:
    """Convert biased fp32 exponents to powers of two, `2 ** (exponent - 127)`.

    As in IEEE 754, exponent 0 gives 0 and exponent 255 gives infinity.
    """
    return (exponent_N1.to(torch.int32) << _EXPONENT).view(torch.float32)


def rotate(rows_ND: torch.Tensor, *, back: bool = False) -> torch.Tensor:
    """Apply a Hadamard rotation to hidden vectors, to spread out outliers before quantization.

    `rows_ND` is fp32 [tokens, hidden size]. `back=True` applies the inverse rotation.

    Channels are rotated in groups of 128. If the hidden size is not a multiple of 128, the last two groups overlap. The
    rotation is then still invertible and needs no padding.
    """
    width = rows_ND.shape[1]
    size = min(_ROTATION_SIZE, 1 << width.bit_length() - 1)
    matrix = _hadamard(size, rows_ND.device)
    aligned = width // size * size
    with torch.autocast(rows_ND.device.type, enabled=False):
        if aligned == width:
            return (rows_ND.reshape(-1, size) @ matrix).view(-1, width)
        rows_ND = rows_ND.clone()
        parts = slice(0, aligned), slice(width - size, width)
        for part in reversed(parts) if back else parts:
            rows_ND[:, part] = (rows_ND[:, part].reshape(-1, size) @ matrix).view(len(rows_ND), -1)
    return rows_ND


@functools.cache
def _hadamard(size: int, device: torch.device) -> torch.Tensor:
    """Return the normalized, self-inverse Hadamard matrix. It is built on `device` to avoid a blocking copy."""
    matrix = torch.ones(1, 1, device=device)
    while len(matrix) < size:
        matrix = torch.cat([torch.cat([matrix, matrix], 1), torch.cat([matrix, -matrix], 1)])
    return matrix / math.sqrt(size)
