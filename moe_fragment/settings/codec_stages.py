"""The one table of codec stages: their options, what these allow, and what a vector takes on the wire.

Nothing here touches a tensor. `moe_fragment/codecs/stages/` has the code that encodes and decodes: each class there
inherits the options of its stage from here.
"""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Mapping
from typing import ClassVar, Literal

from pydantic import Field, model_validator

from moe_fragment.schema import Count, FieldError, Section

SCALE_BYTES = 4
"""Bytes of a scale, which travels as fp32."""


def packed_bytes(size: int, bits: int) -> int:
    """Bytes of `size` integers of `bits` bits, back to back."""
    return (size * bits + 7) // 8


def block_count(size: int, block: int | None) -> int:
    """Blocks of a vector of `size` elements; `None` is one block for the vector."""
    return min(size, 1) if block is None else -(-size // block)


class ValueFormatOptions(Section):
    """How the values look: the only stage of a dense codec, the last of a sparse one."""

    lossless: ClassVar[bool] = False
    """Whether decoding gives back every bit."""
    weighs: ClassVar[bool] = False
    """Whether it does better if it is told the gradient of the weights that it encodes a change of."""

    @property
    @abstractmethod
    def value_bits(self) -> int:
        """Bits of one code."""

    @property
    def bits(self) -> float:
        """Bits per value with its share of the scales, for a large vector."""
        return float(self.value_bits)

    @abstractmethod
    def payload_bytes(self, size: int) -> int:
        """Bytes of `size` values on the wire."""


class FloatOptions(ValueFormatOptions):
    """Floating-point values as they are."""

    width: ClassVar[int]
    """Bits of a value."""

    @property
    def value_bits(self) -> int:
        """Bits of the format."""
        return self.width

    def payload_bytes(self, size: int) -> int:
        """Bytes of the values; nothing travels beside them."""
        return size * self.width // 8


class Fp32Options(FloatOptions):
    """Four bytes a value, lossless."""

    width: ClassVar[int] = 32
    lossless: ClassVar[bool] = True


class Bf16Options(FloatOptions):
    """Two bytes a value, 8 significant bits over the range of fp32."""

    width: ClassVar[int] = 16


class Fp16Options(FloatOptions):
    """Two bytes a value, 11 significant bits between 6e-5 and 65504; smaller values lose precision, larger saturate."""

    width: ClassVar[int] = 16


class BlockScaledOptions(ValueFormatOptions):
    """A format of `width` bits a value, with an fp32 scale for every `block` values before the codes."""

    width: ClassVar[int]
    """Bits of a code."""
    block: Count | None = 128
    """Values that share a scale; null: the whole vector."""

    @property
    def value_bits(self) -> int:
        """Bits of a code."""
        return self.width

    @property
    def bits(self) -> float:
        """Bits per value of a large vector: a code, and its part of the block's scale."""
        return self.width + (8 * SCALE_BYTES / self.block if self.block else 0)

    def payload_bytes(self, size: int) -> int:
        """Bytes of the scales, which come first, and of the codes."""
        return block_count(size, self.block) * SCALE_BYTES + packed_bytes(size, self.width)


class Fp8Options(BlockScaledOptions):
    """4 significant bits over 18 binary orders: relative error .026 on a Gaussian, whatever the block."""

    width: ClassVar[int] = 8


class Fp4Options(BlockScaledOptions):
    """Half a byte a value: relative error .195 on a Gaussian, whatever the block, over 7 binary orders."""

    width: ClassVar[int] = 4
    block: Count | None = None
    """Values that share a scale; null: the whole vector."""


class IntegerOptions(BlockScaledOptions):
    """A symmetric grid over each block."""

    rounding: Literal["nearest", "stochastic"] = "nearest"
    """Stochastic is unbiased, at twice the squared error."""

    @property
    def levels(self) -> int:
        """Levels on each side of zero."""
        return 2 ** (self.width - 1) - 1


class Int8Options(IntegerOptions):
    """127 levels on each side: relative error .0065 on a Gaussian."""

    width: ClassVar[int] = 8


class Int4Options(IntegerOptions):
    """7 levels on each side: relative error .118 on a Gaussian."""

    width: ClassVar[int] = 4


class Int2Options(IntegerOptions):
    """Only -1, 0 and 1: relative error .77 on a Gaussian, ruinous without error feedback."""

    width: ClassVar[int] = 2


class SignOptions(BlockScaledOptions):
    """One bit a value."""

    width: ClassVar[int] = 1
    block: Count | None = 4096
    """Values that share a scale; null: the whole vector."""


class SigmaOptions(ValueFormatOptions):
    """SparseLoCo's bins around the mean of a block, each standing for the mean of its members."""

    width: int = Field(default=2, alias="bits", strict=True, ge=1, le=8)
    """Bits of a code, 1 to 8."""
    span: float = Field(default=6.0, alias="range", gt=0, allow_inf_nan=False)
    """Standard deviations that the bins cover."""
    block: Count | None = 4096
    """Values that share a codebook, after the sparsifier; null: the whole vector."""

    @property
    def value_bits(self) -> int:
        """Bits of a code: the option `bits`."""
        return self.width

    @property
    def bins(self) -> int:
        """Bins of a codebook."""
        return 1 << self.width

    @property
    def bits(self) -> float:
        """Bits per value of a large vector: a code, and its part of the block's codebook."""
        return self.width + (8 * SCALE_BYTES * self.bins / self.block if self.block else 0)

    def codebook_bytes(self, size: int) -> int:
        """Bytes of the codebooks of all blocks of a vector."""
        return block_count(size, self.block) * self.bins * SCALE_BYTES

    def payload_bytes(self, size: int) -> int:
        """Bytes of the codebooks, which come first, and of the codes."""
        return self.codebook_bytes(size) + packed_bytes(size, self.width)


class PursuitOptions(ValueFormatOptions):
    """Strokes of a few signs each, for the blocks where they lower the loss most."""

    weighs: ClassVar[bool] = True
    level_bits: ClassVar[int] = 4
    """Bits of a stroke's magnitude."""
    rate: float = Field(default=0.5, alias="bits", ge=0.05, le=2)
    """Bits per value, everything included: .05 to 2."""
    block: Literal[32, 64, 128, 256, 512, 1024] = 64
    """Values that a stroke is about: a power of two from 32 to 1,024."""
    group: Literal[4, 8, 16, 32] = 8
    """Values of which a stroke names the largest: 4, 8, 16 or 32."""

    @property
    def value_bits(self) -> int:
        """A sign."""
        return 1

    @property
    def bits(self) -> float:
        """Bits per value of a large vector: the option `bits`."""
        return self.rate

    @property
    def _per_block(self) -> float:
        each = 1 + self.level_bits + self.block // self.group * self.group.bit_length()
        return (self.rate * self.block - 1) / each

    @property
    def depth(self) -> int:
        """Strokes that a block has at most."""
        return math.ceil(self._per_block) + 5

    def strokes(self, size: int) -> int:
        """Of a vector."""
        return math.ceil(block_count(size, self.block) * self._per_block)

    def sections(self, size: int) -> list[tuple[int, int]]:
        """Codes and their bits, after a payload's scale: whose the strokes are, their magnitudes, places with signs."""
        strokes = self.strokes(size)
        return [
            (block_count(size, self.block) + strokes, 1),
            (strokes, self.level_bits),
            (strokes * self.block // self.group, self.group.bit_length()),
        ]

    def payload_bytes(self, size: int) -> int:
        """Bytes of one scale, and of the `sections`."""
        return min(size, 1) * SCALE_BYTES + sum(packed_bytes(*section) for section in self.sections(size))


class SparsifierOptions(Section):
    """Which values travel, and how a receiver learns where they belong."""

    @property
    @abstractmethod
    def density(self) -> float:
        """Fraction of a large vector that travels."""

    @property
    @abstractmethod
    def index_bits(self) -> float:
        """Bits per element of a large vector that place those that travel."""

    @abstractmethod
    def kept(self, size: int) -> int | None:
        """How many of `size` values travel; None where the data decide."""

    @abstractmethod
    def index_bytes(self, size: int) -> int | None:
        """Bytes that say where these values belong; None where the data decide."""


class TopKOptions(SparsifierOptions):
    """k of `block`; a short last block of n values keeps ceil(k n / block), the same density.

    An index inside its block takes ceil(log2(block)) bits; those of a block ascend.
    """

    k: Count = 64
    """Values kept of a block."""
    block: int = Field(default=4096, strict=True, ge=2, le=65536)
    """Values of a block."""

    @model_validator(mode="after")
    def _k_in_block(self) -> TopKOptions:
        if self.k > self.block:
            raise FieldError("k", f"expected at most the block of {self.block}, got {self.k}")
        return self

    @property
    def density(self) -> float:
        """Fraction of a large vector that travels: k / block."""
        return self.k / self.block

    @property
    def index_width(self) -> int:
        """Bits of an index."""
        return (self.block - 1).bit_length()

    @property
    def index_bits(self) -> float:
        """Bits of the indices per element of a large vector: ceil(log2(block)) for each value kept."""
        return self.density * self.index_width

    def kept_of(self, width: int) -> int:
        """Values kept of a block of `width` values."""
        return -(-self.k * width // self.block)

    def kept(self, size: int) -> int:
        """Values that travel: k of each whole block, as many in proportion of a short last one."""
        return size // self.block * self.k + self.kept_of(size % self.block)

    def index_bytes(self, size: int) -> int:
        """One index for each value kept."""
        return packed_bytes(self.kept(size), self.index_width)


class ThresholdOptions(SparsifierOptions):
    """Keeps |x| >= `rms` times the root mean square of its block, or |x| >= `absolute`: exactly one of the two."""

    rms: float | None = Field(default=None, gt=0, allow_inf_nan=False)
    """Bound in units of the block's root mean square; of a Gaussian, 2.4 keeps one value in 61."""
    absolute: float | None = Field(default=None, gt=0, allow_inf_nan=False)
    """Bound as a number; nothing may travel at all."""
    block: int = Field(default=4096, strict=True, ge=2, le=32768)
    """Values of a block."""

    @model_validator(mode="after")
    def _one_bound(self) -> ThresholdOptions:
        if (self.rms is None) == (self.absolute is None):
            raise FieldError(
                "rms", "expected either rms or absolute, got " + ("both" if self.rms else "neither")
            )
        return self

    @property
    def density(self) -> float:
        """Fraction of a Gaussian vector that travels; for `absolute`, everything."""
        return 1.0 if self.rms is None else math.erfc(self.rms / math.sqrt(2))

    @property
    def index_width(self) -> int:
        """Bits of an index."""
        return (self.block - 1).bit_length()

    @property
    def count_width(self) -> int:
        """Bits of the number of values that a block keeps."""
        return self.block.bit_length()

    @property
    def index_bits(self) -> float:
        """Bits per element of a large vector: ceil(log2(block)) for each value kept, and one count per block."""
        return self.density * self.index_width + self.count_width / self.block

    def kept(self, size: int) -> None:
        """The data decide."""

    def index_bytes(self, size: int) -> None:
        """The data decide."""


STAGES: Mapping[str, type[ValueFormatOptions | SparsifierOptions]] = {
    "fp32": Fp32Options,
    "bf16": Bf16Options,
    "fp16": Fp16Options,
    "fp8": Fp8Options,
    "fp4": Fp4Options,
    "int8": Int8Options,
    "int4": Int4Options,
    "int2": Int2Options,
    "sign": SignOptions,
    "sigma": SigmaOptions,
    "pursuit": PursuitOptions,
    "topk": TopKOptions,
    "threshold": ThresholdOptions,
}
"""Stages by the name that recipes use."""
