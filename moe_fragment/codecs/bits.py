"""Packs integers of 1 to 16 bits into bytes.

The least significant bits come first, and the last byte is zero-padded.

Integers of 1, 2 or 4 bits take a fast path. It reads several uint8 inputs as one little-endian word. A single
multiplication then moves all their bits into the word's highest byte. The general implementation, `pack_groups` and
`unpack_groups`, works one byte at a time.
"""

from __future__ import annotations

import math

import torch

from moe_fragment.codecs.chunks import scalar
from moe_fragment.codecs.scratch import Scratch
from moe_fragment.wire_formats.codec_stages import packed_bytes

_WIDE = {1: torch.int64, 2: torch.int32, 4: torch.int16}


def code_dtype(bits: int) -> torch.dtype:
    """Return the dtype that stores `bits`-bit integers before packing: uint8 for up to 8 bits, otherwise int32."""
    return torch.uint8 if bits <= 8 else torch.int32


def pack(codes: torch.Tensor, bits: int, out: torch.Tensor) -> None:
    """Bit-pack `codes` [n] into `out`, uint8 [packed_bytes(n, bits)].

    `codes` must be contiguous, below 2**bits and of `code_dtype(bits)`. It is overwritten as scratch memory.
    """
    assert 1 <= bits <= 16
    size = codes.numel()
    assert out.numel() == packed_bytes(size, bits)
    if bits == 8:
        out.copy_(codes)
        return
    group = 8 // math.gcd(bits, 8)
    aligned = size // group * group
    if aligned < size:
        rest, aligned_bytes = codes.new_zeros(group), aligned * bits // 8
        rest[: size - aligned] = codes[aligned:]
        last = out.new_empty(group * bits // 8)
        pack_groups(rest, bits, last)
        out[aligned_bytes:] = last[: len(out) - aligned_bytes]
        codes, out = codes[:aligned], out[:aligned_bytes]
    if bits not in _WIDE or codes.storage_offset() % 8:
        pack_groups(codes, bits, out)
    elif aligned:
        # Code j starts at bit 8 * j. The product moves it to bit `bits * j` of the highest byte, without carries.
        wide, highest = codes.view(_WIDE[bits]), 8 * (group - 1)
        wide.mul_(scalar(sum(1 << (highest - (8 - bits) * j) for j in range(group)), wide.dtype))
        out.copy_(wide.bitwise_right_shift_(scalar(highest, wide.dtype)))


def unpack(packed: torch.Tensor, bits: int, out: torch.Tensor, scratch: Scratch) -> None:
    """Unpack integers of `bits` bits each from the uint8 tensor `packed` into `out`.

    `out` must be a contiguous 1-D tensor with dtype `code_dtype(bits)`. Its length sets how many integers are read.
    """
    assert 1 <= bits <= 16
    if bits == 8:
        out.copy_(packed)
        return
    group = 8 // math.gcd(bits, 8)
    aligned, aligned_bytes = len(out) // group * group, len(out) // group * group * bits // 8
    if aligned < len(out):
        last = packed.new_zeros(group * bits // 8)
        last[: len(packed) - aligned_bytes] = packed[aligned_bytes:]
        rest = out.new_empty(group)
        unpack_groups(last, bits, rest)
        out[aligned:] = rest[: len(out) - aligned]
    if bits not in _WIDE or out.storage_offset() % 8:
        unpack_groups(packed[:aligned_bytes], bits, out[:aligned])
    elif aligned:
        wide = out[:aligned].view(_WIDE[bits]).copy_(packed[:aligned_bytes])
        moved = scratch.get("unpack", len(wide), wide.dtype, wide.device)
        lanes = group
        while lanes > 1:  # shift the upper half of each run of codes until every code has its own byte
            lanes //= 2
            torch.bitwise_left_shift(wide, scalar((8 - bits) * lanes, wide.dtype), out=moved)
            run = (1 << lanes * bits) - 1
            mask = sum(run << 8 * lanes * j for j in range(group // lanes))
            wide.bitwise_or_(moved).bitwise_and_(scalar(mask, wide.dtype))


def pack_groups(codes: torch.Tensor, bits: int, out: torch.Tensor) -> None:
    """Pack the integers in `codes` into the bytes of `out`, using `bits` bits for each.

    The number of integers must be a multiple of 8 / gcd(bits, 8), so that they fill whole bytes. `codes` is not
    modified.
    """
    group = 8 // math.gcd(bits, 8)
    lanes, columns = codes.view(-1, group).to(torch.int32), out.view(-1, group * bits // 8)
    for byte in range(columns.shape[1]):
        value = torch.zeros_like(lanes[:, 0])
        for lane in range(8 * byte // bits, (8 * byte + 7) // bits + 1):
            value |= _shifted(lanes[:, lane], lane * bits - 8 * byte)
        columns[:, byte] = value & 0xFF


def unpack_groups(packed: torch.Tensor, bits: int, out: torch.Tensor) -> None:
    """Unpack integers of `bits` bits each from the bytes of `packed` into `out`.

    The number of integers must be a multiple of 8 / gcd(bits, 8), so that they fill whole bytes.
    """
    group = 8 // math.gcd(bits, 8)
    columns, lanes = packed.view(-1, group * bits // 8).to(torch.int32), out.view(-1, group)
    for lane in range(group):
        value = torch.zeros_like(columns[:, 0])
        for byte in range(lane * bits // 8, (lane * bits + bits - 1) // 8 + 1):
            value |= _shifted(columns[:, byte], 8 * byte - lane * bits)
        lanes[:, lane] = value & (1 << bits) - 1


def _shifted(values: torch.Tensor, left: int) -> torch.Tensor:
    return values << left if left >= 0 else values >> -left
