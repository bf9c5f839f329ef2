"""Finds the quantized tensors of a checkpoint, each of which can be read dequantized or as published.

Supported are FP8, MXFP4 and compressed-tensors INT4, with scales per tensor, channel, group or block.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch

from moe_fragment.codecs.scaled_weights import ScaledMatrix, decode_scaled
from moe_fragment.models.pretrained.tensors import ByteReader, LazyTensor
from moe_fragment.wire_formats.blocks import MXFP4, SCALE_BYTES, Element, ScaledFormat
from moe_fragment.wire_formats.quantization_config import dividing_block, scheme_block, weight_schemes

_FP8: dict[torch.dtype, Element] = {torch.float8_e4m3fn: "e4m3", torch.float8_e5m2: "e5m2"}
_ACTIVATION_SCALES = (
    ".input_scale",
    ".input_scale_ub",
    ".input_zero_point",
    "activation_scale",
    ".k_scale",
    ".v_scale",
)
_NIBBLES_PER_WORD = 8


@dataclass(frozen=True)
class QuantizedTensor:
    """A quantized matrix in a checkpoint, or a stack with one matrix per expert."""

    stored_shape: tuple[int, ...]
    """The shape in weights, in the orientation of the file."""
    dtype: torch.dtype
    """The dtype of the model before quantization."""
    layout: ScaledFormat
    stored_block: Sequence[int]
    """The rows and columns that share a scale in the file. Unlike `layout.block`, it need not divide the matrix."""
    codes: LazyTensor
    scales: LazyTensor
    zero_points: LazyTensor | None = None

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape that the tensor has in an unquantized checkpoint."""
        *stack, rows, columns = self.stored_shape
        return (*stack, columns, rows) if self.layout.is_transposed else self.stored_shape

    def read(self, index: int | None = None) -> torch.Tensor:
        """Dequantize the tensor, or only the matrix `index` of a stack, into fp32."""
        if index is not None or len(self.shape) == 2:
            return decode_scaled(self.read_quantized(index), self.layout, torch.empty(0, dtype=torch.float32))
        stack = torch.empty(self.shape, dtype=torch.float32)
        for expert in range(len(stack)):
            stack[expert] = self.read(expert)
        return stack

    def read_quantized(self, index: int | None = None) -> ScaledMatrix:
        """Read the matrix, or the matrix `index` of a stack, without changing a code or a scale."""
        grid = _grid(self.stored_shape, self.stored_block)
        codes = self.codes.read(index).view(torch.uint8).flatten(1)
        scales = self.scales.read(index).view(*grid, 1).view(torch.uint8)
        scales = self._subdivide(scales).flatten(1).view(getattr(torch, self.layout.scale_dtype))
        if self.zero_points is None:
            return ScaledMatrix(scales, None, codes)
        zero_points = _unpack_zero_points(self.zero_points.read(index))[: grid[0]]
        return ScaledMatrix(scales, self._subdivide(zero_points), codes)

    def through(self, reader: ByteReader) -> QuantizedTensor:
        """Return the same tensor, with all its file reads made through `reader`."""
        return replace(
            self,
            codes=self.codes.through(reader),
            scales=self.scales.through(reader),
            zero_points=None if self.zero_points is None else self.zero_points.through(reader),
        )

    def _subdivide(self, grid: torch.Tensor) -> torch.Tensor:
        """Repeat the entry of each stored block for the blocks of `layout` that it covers."""
        for dim, size in enumerate(self.stored_shape[-2:]):
            if self.layout.block[dim] != self.stored_block[dim]:
                starts = torch.arange(0, size, self.layout.block[dim])
                grid = grid.index_select(dim, starts // self.stored_block[dim])
        return grid


def dequantize(
    stored: Mapping[str, LazyTensor], config: Mapping[str, Any], dtype: torch.dtype
) -> dict[str, LazyTensor]:
    """Replace each quantized tensor and its scales by one `QuantizedTensor`.

    `config` is the checkpoint's `quantization_config`, possibly empty, and `dtype` that of the unquantized model.
    Raises `ValueError` if a tensor has an unsupported format, or if its scales are missing or have the wrong shape.
    """
    tensors = {
        key: value for key, value in stored.items() if not (config and key.endswith(_ACTIVATION_SCALES))
    }
    assembler = _Assembler(tensors, config, dtype)
    for key, codes in stored.items():
        if codes.dtype in _FP8:
            tensors[key] = assembler.fp8(key)
        elif config.get("quant_method") == "mxfp4" and key.endswith("_blocks"):
            name = key.removesuffix("_blocks")
            tensors[name] = assembler.mxfp4_blocks(name)
        elif config.get("quant_method") == "compressed-tensors" and key.endswith("_packed"):
            name = key.removesuffix("_packed")
            is_int4 = codes.dtype == torch.int32
            tensors[name] = assembler.packed_int4(name) if is_int4 else assembler.packed_mxfp4(name)
        elif config and codes.dtype.itemsize == 1 and key.endswith(".weight"):
            raise ValueError(f"{key} is quantized to {codes.dtype}, which is not supported")
    return tensors


class _Assembler:
    """Builds quantized tensors from their parts, which it removes from `tensors`."""

    def __init__(self, tensors: dict[str, LazyTensor], config: Mapping[str, Any], dtype: torch.dtype) -> None:
        self._tensors = tensors
        self._dtype = dtype
        self._fp8_block = config.get("weight_block_size")
        self._schemes = weight_schemes(config)

    def fp8(self, key: str) -> QuantizedTensor:
        codes = self._tensors[key]
        scales = self._take(key, "_scale_inv", "_scale")
        return self._build(key, _FP8[codes.dtype], codes.shape, codes, scales)

    def mxfp4_blocks(self, key: str) -> QuantizedTensor:
        """Build a stack in the layout of gpt-oss: [experts, outputs, blocks, 16 bytes]."""
        codes = self._take(key, "_blocks")
        scales = self._take(key, "_scales")
        if len(codes.shape) != 4 or codes.shape != (*scales.shape, 16):
            raise _wrong_scales(key, codes.shape, scales.shape)
        experts, rows, blocks, _ = codes.shape
        shape = (experts, rows, blocks * MXFP4.block[1])
        layout = replace(MXFP4, scale_dtype=_scale_dtype(key, scales), is_transposed=True)
        return QuantizedTensor(shape, self._dtype, layout, MXFP4.block, codes, scales)

    def packed_mxfp4(self, key: str) -> QuantizedTensor:
        codes = self._take(key, "_packed")
        scales = self._take(key, "_scale")
        if codes.dtype != torch.uint8 or _scale_dtype(key, scales) != MXFP4.scale_dtype:
            raise ValueError(
                f"{key} has {codes.dtype} codes with {scales.dtype} scales, which is not supported"
            )
        shape = (*codes.shape[:-1], 2 * codes.shape[-1])
        return self._build(key, "e2m1", shape, codes, scales)

    def packed_int4(self, key: str) -> QuantizedTensor:
        if f"{key}_g_idx" in self._tensors:
            raise ValueError(f"{key} has reordered groups ({key}_g_idx), which are not supported")
        codes = self._take(key, "_packed")
        scales = self._take(key, "_scale")
        shape = (*codes.shape[:-1], _NIBBLES_PER_WORD * codes.shape[-1])
        declared = self._tensors.pop(f"{key}_shape", None)
        # The shapes of experts are compared with the model's later, which saves tens of thousands of reads.
        if declared is not None and ".experts." not in key and declared.read().tolist() != list(shape):
            raise ValueError(
                f"{key} has the shape {declared.read().tolist()}, but its packed 4-bit values have {list(shape)}; "
                "padded rows are not supported"
            )
        tensor = self._build(key, "int4", shape, codes, scales)
        schemes = [scheme for scheme in self._schemes if scheme["format"] == "pack-quantized"]
        may_be_symmetric = any(scheme.get("symmetric", True) for scheme in schemes)
        if may_be_symmetric and f"{key}_zero_point" not in self._tensors:
            return tensor
        zero_points = self._take(key, "_zero_point")
        rows, columns = _grid(shape, tensor.stored_block)
        expected = (*shape[:-2], math.ceil(rows / _NIBBLES_PER_WORD), columns)
        if zero_points.dtype != torch.int32 or zero_points.shape != expected:
            raise ValueError(
                f"{key} has {zero_points.dtype} zero points of shape {list(zero_points.shape)}, but only zero points "
                f"packed into int32 of shape {list(expected)} are supported"
            )
        return replace(tensor, layout=replace(tensor.layout, has_zero_points=True), zero_points=zero_points)

    def _take(self, key: str, *suffixes: str) -> LazyTensor:
        for suffix in suffixes:
            if key + suffix in self._tensors:
                return self._tensors.pop(key + suffix)
        raise ValueError(f"{key} is quantized, but its tensor {key}{suffixes[0]} is missing")

    def _build(
        self, key: str, element: Element, shape: tuple[int, ...], codes: LazyTensor, scales: LazyTensor
    ) -> QuantizedTensor:
        if len(shape) not in (2, 3):
            raise ValueError(
                f"{key} of shape {list(shape)} is quantized, which is supported only for matrices"
            )
        block = self._find_block(key, shape, scales.shape)
        layout = ScaledFormat(element, dividing_block(block, shape[-2:]), _scale_dtype(key, scales))
        return QuantizedTensor(shape, self._dtype, layout, block, codes, scales)

    def _find_block(self, key: str, shape: tuple[int, ...], scales: tuple[int, ...]) -> Sequence[int]:
        """Return the shape of the weight blocks that share one scale.

        Blocks at a matrix's edge may be partial, so tensor shapes do not determine it without the configuration.
        """
        stack = shape[:-2]
        rows, columns = shape[-2:]
        grid = (*scales[len(stack) :], 1, 1)[:2]
        configured = [self._fp8_block, *(scheme_block(scheme, columns) for scheme in self._schemes)]
        for block in (*configured, (rows, columns), (1, columns)):
            if block and scales[: len(stack)] == stack and grid == _grid(shape, block):
                return block
        raise _wrong_scales(key, shape, scales)


def _grid(shape: Sequence[int], block: Sequence[int]) -> tuple[int, int]:
    return math.ceil(shape[-2] / block[0]), math.ceil(shape[-1] / block[1])


def _scale_dtype(key: str, scales: LazyTensor) -> str:
    name = MXFP4.scale_dtype if scales.dtype == torch.uint8 else str(scales.dtype).removeprefix("torch.")
    if name not in SCALE_BYTES:
        raise ValueError(f"{key} has {scales.dtype} scales, which are not supported")
    return name


def _wrong_scales(key: str, shape: Sequence[int], scales: Sequence[int]) -> ValueError:
    return ValueError(
        f"{key} of shape {list(shape)} has scales of shape {list(scales)}, which contradicts quantization_config"
    )


def _unpack_zero_points(words: torch.Tensor) -> torch.Tensor:
    """Unpack int32 [rows / 8, groups] into int8 [rows, groups]. Unlike weights, zero points are packed across rows."""
    shifts = 4 * torch.arange(_NIBBLES_PER_WORD, dtype=torch.int32)
    nibbles = (words[:, None] >> shifts[:, None]) & 15
    return (nibbles - 8).flatten(0, 1).to(torch.int8)
