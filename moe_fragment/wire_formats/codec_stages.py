"""The options and encoded sizes of all codec stages. The encoders in `codecs.stages` inherit from these classes."""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Mapping
from typing import ClassVar, Literal

from pydantic import Field, model_validator

from moe_fragment.schema import Count, FieldError, Section

SCALE_BYTES = 4
"""Size of one quantization scale, which is sent as fp32."""


def packed_bytes(size: int, bits: int) -> int:
    """Return the bytes needed to pack `size` integers of `bits` bits each."""
    return (size * bits + 7) // 8


def block_count(size: int, block: int | None) -> int:
    """Return the number of blocks in a vector of `size` elements. `block=None` makes the whole vector one block."""
    return min(size, 1) if block is None else -(-size // block)


class ValueFormatOptions(Section):
    """Base class for the options of a codec's number format, such as bf16 or int8.

    The format is the codec's last stage. In a sparse codec, it encodes the values that sparsification kept.
    """

    lossless: ClassVar[bool] = False
    """Whether decoding restores the input exactly."""
    uses_gradient: ClassVar[bool] = False
    """Whether the encoder can use the parameters' gradient to decide where precision matters most."""

    @property
    @abstractmethod
    def value_bits(self) -> int:
        """Bits per quantized value, excluding scales."""

    @property
    def bits(self) -> float:
        """Average encoded bits per value, including any per-block quantization scales.

        Use `payload_bytes` for the exact size of a given vector, which includes padding and other fixed overhead.
        """
        return float(self.value_bits)

    @abstractmethod
    def payload_bytes(self, size: int) -> int:
        """Return the encoded size of `size` values, in bytes."""


class FloatOptions(ValueFormatOptions):
    """A plain floating-point format of `width` bits, without scales."""

    width: ClassVar[int]

    @property
    def value_bits(self) -> int:
        """Bits per floating-point value."""
        return self.width

    def payload_bytes(self, size: int) -> int:
        """Return the size of `size` floating-point values, in bytes."""
        return size * self.width // 8


class Fp32Options(FloatOptions):
    """Lossless float32."""

    width: ClassVar[int] = 32
    lossless: ClassVar[bool] = True


class Bf16Options(FloatOptions):
    """Cast to bfloat16: 8 significant bits over the range of fp32."""

    width: ClassVar[int] = 16


class Fp16Options(FloatOptions):
    """Cast to float16: 11 significant bits from 6e-5 to 65504; smaller values lose precision, larger ones saturate."""

    width: ClassVar[int] = 16


class BlockScaledOptions(ValueFormatOptions):
    """Blockwise quantization to `width` bits per value, with one fp32 scale per block."""

    width: ClassVar[int]
    block: Count | None = 128
    """Number of values that share one scale; null uses one scale for the whole vector."""

    @property
    def value_bits(self) -> int:
        """Bits per quantized value, excluding scales."""
        return self.width

    @property
    def bits(self) -> float:
        """Average encoded bits per value, including the per-block quantization scales.

        The figure assumes that all blocks are full. Use `payload_bytes` for the exact size of a given vector.
        """
        return self.width + (8 * SCALE_BYTES / self.block if self.block else 0)

    def payload_bytes(self, size: int) -> int:
        """Return the encoded size of `size` values in bytes: one scale per block, plus the packed values."""
        return block_count(size, self.block) * SCALE_BYTES + packed_bytes(size, self.width)


class Fp8Options(BlockScaledOptions):
    """8-bit floats with 4 significant bits and a dynamic range of 2^18; relative error 0.026 on Gaussian data."""

    width: ClassVar[int] = 8


class Fp4Options(BlockScaledOptions):
    """4-bit floats with a dynamic range of 2^7; relative error 0.195 on Gaussian data at any block size."""

    width: ClassVar[int] = 4
    block: Count | None = None
    """Number of values that share one scale; null uses one scale for the whole vector."""


class IntegerOptions(BlockScaledOptions):
    """Symmetric blockwise integer quantization."""

    rounding: Literal["nearest", "stochastic"] = "nearest"
    """Rounding mode. Stochastic rounding is unbiased but doubles the squared error."""

    @property
    def levels(self) -> int:
        """Number of quantization levels on each side of zero."""
        return 2 ** (self.width - 1) - 1


class Int8Options(IntegerOptions):
    """Quantization to integers from -127 to 127; relative error 0.0065 on Gaussian data."""

    width: ClassVar[int] = 8


class Int4Options(IntegerOptions):
    """Quantization to integers from -7 to 7; relative error 0.118 on Gaussian data."""

    width: ClassVar[int] = 4


class Int2Options(IntegerOptions):
    """Ternary quantization to -1, 0 and 1; relative error 0.77 on Gaussian data, so it needs error feedback."""

    width: ClassVar[int] = 2


class SignOptions(BlockScaledOptions):
    """One-bit sign quantization with one scale per block."""

    width: ClassVar[int] = 1
    block: Count | None = 4096
    """Number of values that share one scale; null uses one scale for the whole vector."""


class SigmaOptions(ValueFormatOptions):
    """SparseLoCo's quantizer, which sorts values into bins centred on the mean of their block.

    Each value is sent as the index of its bin. It is decoded as the average of all values in that bin.
    """

    width: int = Field(default=2, alias="bits", strict=True, ge=1, le=8)
    """Bits per quantized value, from 1 to 8."""
    span: float = Field(default=6.0, alias="range", gt=0, allow_inf_nan=False)
    """Width of the range that the quantization bins cover, in standard deviations of the block."""
    block: Count | None = 4096
    """Number of values, after sparsification, that share one codebook; null uses one for the whole vector."""

    @property
    def value_bits(self) -> int:
        """Bits per quantized value, excluding each block's dequantization table."""
        return self.width

    @property
    def bins(self) -> int:
        """Number of quantization bins per block."""
        return 1 << self.width

    @property
    def bits(self) -> float:
        """Average encoded bits per value, including each block's dequantization table.

        The figure assumes that all blocks are full. Use `payload_bytes` for the exact size of a given vector.
        """
        return self.width + (8 * SCALE_BYTES * self.bins / self.block if self.block else 0)

    def codebook_bytes(self, size: int) -> int:
        """Return the total size of the codebooks for `size` values, in bytes.

        Each block of values has a codebook: a table of the fp32 value that each quantization bin decodes to.
        """
        return block_count(size, self.block) * self.bins * SCALE_BYTES

    def payload_bytes(self, size: int) -> int:
        """Return the encoded size of `size` values in bytes, including each block's dequantization table."""
        return self.codebook_bytes(size) + packed_bytes(size, self.width)


class PursuitOptions(ValueFormatOptions):
    """Quantization by matching pursuit, which approximates each block by a sum of sparse sign vectors (atoms).

    Blocks get more atoms if their quantization error has more effect on the training loss.
    """

    uses_gradient: ClassVar[bool] = True
    level_bits: ClassVar[int] = 4
    """Bits that encode the magnitude of one matching-pursuit atom."""
    rate: float = Field(default=0.5, alias="bits", ge=0.05, le=2)
    """Total bit budget per value, from 0.05 to 2."""
    block: Literal[32, 64, 128, 256, 512, 1024] = 64
    """Number of values that one matching-pursuit atom spans."""
    group: Literal[4, 8, 16, 32] = 8
    """Group size within a block. A matching-pursuit atom stores the position and sign of each group's largest value."""

    @property
    def value_bits(self) -> int:
        """Bits per transmitted value, excluding positions and shared magnitudes.

        Always 1, because this codec sends only the sign of each value that it selects.
        """
        return 1

    @property
    def bits(self) -> float:
        """The configured average number of encoded bits per value.

        Use `payload_bytes` for the exact size of a given vector, which includes padding and other fixed overhead.
        """
        return self.rate

    @property
    def _per_block(self) -> float:
        atom_bits = 1 + self.level_bits + self.block // self.group * self.group.bit_length()
        return (self.rate * self.block - 1) / atom_bits

    @property
    def depth(self) -> int:
        """Maximum number of atoms per block.

        Matching pursuit approximates each block of values by a sum of sparse sign vectors, called atoms.
        """
        return math.ceil(self._per_block) + 5

    def atom_count(self, size: int) -> int:
        """Return the total number of atoms that encode `size` values.

        Matching pursuit approximates each block of values by a sum of sparse sign vectors, called atoms.
        """
        return math.ceil(block_count(size, self.block) * self._per_block)

    def sections(self, size: int) -> list[tuple[int, int]]:
        """Return (length, bits per element) for each of the three arrays that encode `size` values.

        Matching pursuit approximates each block of values by a sum of sparse sign vectors, called atoms. The first
        array encodes the number of atoms in each block. The second holds each atom's magnitude. The third holds the
        positions and signs of the atoms' nonzero elements.
        """
        atoms = self.atom_count(size)
        return [
            (block_count(size, self.block) + atoms, 1),
            (atoms, self.level_bits),
            (atoms * self.block // self.group, self.group.bit_length()),
        ]

    def payload_bytes(self, size: int) -> int:
        """Return the encoded size of `size` values in bytes, including one scale for the whole vector."""
        return min(size, 1) * SCALE_BYTES + sum(packed_bytes(*section) for section in self.sections(size))


class SparsifierOptions(Section):
    """Options of the stage that selects which values are sent and encodes their indices."""

    @property
    @abstractmethod
    def density(self) -> float:
        """Fraction of the input values that sparsification keeps, ignoring rounding."""

    @property
    @abstractmethod
    def index_bits(self) -> float:
        """Index overhead in bits per element of the dense input.

        Each kept value is sent with its index. For example, keeping 1 value in 4 with 8-bit indices costs 2 bits per
        element. Padding is not counted.
        """

    @abstractmethod
    def kept(self, size: int) -> int | None:
        """Return how many of `size` values are sent, or None if that depends on the data."""

    @abstractmethod
    def index_bytes(self, size: int) -> int | None:
        """Return the bytes needed to encode the indices of the values that sparsification keeps.

        `size` is the length of the dense input. Return None if the byte count depends on the data.
        """


class TopKOptions(SparsifierOptions):
    """Blockwise top-k sparsification by magnitude.

    Each full block keeps `k` values. A shorter last block keeps proportionally fewer, rounded up. The kept values'
    indices count from the start of their block and are sent in ascending order.
    """

    k: Count = 64
    """Number of values kept per block."""
    block: int = Field(default=4096, strict=True, ge=2, le=65536)
    """Number of values per block."""

    @model_validator(mode="after")
    def _k_in_block(self) -> TopKOptions:
        if self.k > self.block:
            raise FieldError("k", f"expected at most the block size of {self.block}, got {self.k}")
        return self

    @property
    def density(self) -> float:
        """Fraction of the values in a full block that top-k keeps: `k / block`."""
        return self.k / self.block

    @property
    def index_width(self) -> int:
        """Bits per index within a block: ceil(log2(block))."""
        return (self.block - 1).bit_length()

    @property
    def index_bits(self) -> float:
        """Index overhead in bits per element of the dense input.

        A full block of `block` elements sends `k` indices, so the overhead is `k / block` times the bits per index.
        """
        return self.density * self.index_width

    def kept_of(self, width: int) -> int:
        """Return how many values top-k keeps from a block of `width` values.

        A full block keeps `k`. A shorter block keeps proportionally fewer, rounded up.
        """
        return -(-self.k * width // self.block)

    def kept(self, size: int) -> int:
        """Return the number of values kept from a vector of `size` values."""
        return size // self.block * self.k + self.kept_of(size % self.block)

    def index_bytes(self, size: int) -> int:
        """Return the bytes needed for the indices of the values kept from a vector of `size` values."""
        return packed_bytes(self.kept(size), self.index_width)


class ThresholdOptions(SparsifierOptions):
    """Sparsification that keeps values whose magnitude reaches a threshold.

    Set either `rms` (a multiple of each block's root mean square) or `absolute` (a fixed magnitude).
    """

    rms: float | None = Field(default=None, gt=0, allow_inf_nan=False)
    """Threshold in multiples of the block's root mean square. On Gaussian data, 2.4 keeps one value in 61."""
    absolute: float | None = Field(default=None, gt=0, allow_inf_nan=False)
    """Fixed magnitude threshold. If no value reaches it, none is sent."""
    block: int = Field(default=4096, strict=True, ge=2, le=32768)
    """Number of values per block."""

    @model_validator(mode="after")
    def _one_bound(self) -> ThresholdOptions:
        if (self.rms is None) == (self.absolute is None):
            raise FieldError(
                "rms",
                "expected exactly one of the options `rms` and `absolute`, got "
                + ("both" if self.rms else "neither"),
            )
        return self

    @property
    def density(self) -> float:
        """Expected fraction of values sent for Gaussian data.

        With an `absolute` threshold the fraction depends on the data's scale, so the upper bound 1 is returned.
        """
        return 1.0 if self.rms is None else math.erfc(self.rms / math.sqrt(2))

    @property
    def index_width(self) -> int:
        """Bits per index within a block: ceil(log2(block))."""
        return (self.block - 1).bit_length()

    @property
    def count_width(self) -> int:
        """Bits that encode how many values a block keeps."""
        return self.block.bit_length()

    @property
    def index_bits(self) -> float:
        """Index overhead in bits per element of the dense input.

        The overhead consists of one index per kept value, plus one count of kept values per block.
        """
        return self.density * self.index_width + self.count_width / self.block

    def kept(self, size: int) -> None:
        """Return None, because the number of kept values depends on the data."""

    def index_bytes(self, size: int) -> None:
        """Return None, because the number of indices depends on the data."""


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
"""The options class of each codec stage, by its name in `sync.codec`."""
