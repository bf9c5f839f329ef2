"""The base class of blockwise quantizers, which lays out their payload and runs them one chunk at a time.

A payload holds a table of fp32 numbers with one row per block, such as scales, and then one bit-packed code per value.
"""

from __future__ import annotations

from abc import abstractmethod
from typing import TYPE_CHECKING, ClassVar

import torch

from moe_fragment.codecs.bits import pack, unpack
from moe_fragment.codecs.blocks import check_finite, read_floats, write_floats
from moe_fragment.codecs.chunks import chunk_size, chunks
from moe_fragment.codecs.scratch import Scratch
from moe_fragment.codecs.stage import Decoder, ValueFormat
from moe_fragment.wire_formats.codec_stages import block_count, packed_bytes


class BlockFormat(ValueFormat):
    """A number format with one integer code per value, and one scale or codebook per block of values."""

    table_name: ClassVar[str] = "scales"
    """What error messages call the per-block numbers."""
    needs_whole_blocks: ClassVar[bool] = False
    """Whether `quantize` computes statistics of each block, and therefore cannot work on a part of a block."""
    if TYPE_CHECKING:
        block: int | None  # each subclass inherits this field from its options

    @property
    def max_level(self) -> float:
        """The largest factor by which `dequantize` multiplies a number of the table."""
        return 1.0

    @abstractmethod
    def table(self, values: torch.Tensor) -> torch.Tensor:
        """Return the scales or codebooks of `values`, with one row per block.

        If `needs_whole_blocks` is set, the rows are uninitialized and `quantize` fills them.
        """

    @abstractmethod
    def quantize(
        self,
        values: torch.Tensor,
        table: torch.Tensor,
        codes: torch.Tensor,
        scratch: Scratch,
        rng: torch.Generator,
    ) -> None:
        """Write one uint8 code per value to `codes`. `table` holds the scales or codebooks of these values."""

    @abstractmethod
    def dequantize(
        self, packed: torch.Tensor, table: torch.Tensor, out: torch.Tensor, scratch: Scratch
    ) -> None:
        """Decode the bit-packed codes in `packed` into `out`, given their scales or codebooks in `table`."""

    def chunk_size(self, size: int, device: torch.device) -> int:
        return chunk_size(size, device, self.block)

    def encode(self, values: torch.Tensor, out: torch.Tensor, scratch: Scratch, seed: int) -> None:
        self.encode_with_table(values, self.table(values), out, scratch, seed)

    def encode_with_table(
        self, values: torch.Tensor, table: torch.Tensor, out: torch.Tensor, scratch: Scratch, seed: int
    ) -> None:
        """Encode like `encode`, with the scales in `table`. This lets several parts of a vector share one scale."""
        size, device = len(values), values.device
        rng = torch.Generator(device).manual_seed(seed)
        packed = out[table.nbytes :]
        step = size if self.needs_whole_blocks and self.block is None else self.chunk_size(size, device)
        for span, chunk in chunks(values, step):
            codes = scratch.get("codes", len(chunk), torch.uint8, device)
            self.quantize(chunk, table[self._rows(span)], codes, scratch, rng)
            pack(codes, self.value_bits, packed[self._bytes(span)])
        write_floats(table.view(-1), out[: table.nbytes])

    def decoder(self, payload: torch.Tensor, size: int, scratch: Scratch) -> Decoder:
        split = len(payload) - packed_bytes(size, self.value_bits)
        table = read_floats(payload[:split], self.table_name).view(block_count(size, self.block) or 1, -1)
        if self.max_level > 1:
            check_finite(table * self.max_level, f"corrupt payload: its {self.table_name} are too large")
        packed = payload[split:]
        return lambda span, out: self.dequantize(
            packed[self._bytes(span)], table[self._rows(span)], out, scratch
        )

    def _unpack(self, packed: torch.Tensor, size: int, scratch: Scratch) -> torch.Tensor:
        codes = scratch.get("codes", size, torch.uint8, packed.device)
        unpack(packed, self.value_bits, codes, scratch)
        return codes

    def _rows(self, span: slice) -> slice:
        return slice(span.start // self.block if self.block else 0, block_count(span.stop, self.block))

    def _bytes(self, span: slice) -> slice:
        return slice(span.start * self.value_bits // 8, packed_bytes(span.stop, self.value_bits))
