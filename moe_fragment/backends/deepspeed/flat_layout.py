"""Reads how DeepSpeed's two optimizers for ZeRO-1 and ZeRO-2 lay out parameters.

Both flatten each parameter group and give every data-parallel rank an equal slice, its shard.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import accumulate
from typing import Any, NamedTuple

import torch


class Piece(NamedTuple):
    """Elements [offset, offset + size) of a flattened parameter, which start at `position` in the shard of `owner`."""

    flat: int
    """The index of the parameter group."""
    owner: int
    """A rank of the data-parallel group."""
    position: int
    size: int
    offset: int


def is_bf16_optimizer(zero: Any) -> bool:
    """Return whether `zero` is the optimizer that DeepSpeed uses for ZeRO-1 in bf16 with fp32 gradients."""
    return hasattr(zero, "fp32_groups_gradients_flat")


def master_shards(zero: Any) -> list[torch.Tensor]:
    """Return this rank's fp32 master weights of each parameter group."""
    shards: list[torch.Tensor] = (
        zero.fp32_groups_flat_partition if is_bf16_optimizer(zero) else zero.single_partition_of_fp32_groups
    )
    return shards


def parameter_starts(zero: Any) -> Iterator[tuple[Any, int, int]]:
    """Yield each parameter with the index of its group and its offset in the flattened group."""
    is_bf16 = is_bf16_optimizer(zero)
    for flat, group in enumerate(zero.bf16_groups if is_bf16 else zero.round_robin_bit16_groups):
        if is_bf16:
            starts = list(accumulate((parameter.numel() for parameter in group[:-1]), initial=0))
        else:
            starts = zero.round_robin_bit16_offsets[flat]
        for parameter, start in zip(group, starts, strict=True):
            yield parameter, flat, start


def parameter_pieces(zero: Any) -> dict[Any, list[Piece]]:
    """Return the pieces into which the shards cut each parameter. An empty parameter has none."""
    sizes = [len(shard) for shard in master_shards(zero)]
    pieces: dict[Any, list[Piece]] = {}
    for parameter, flat, start in parameter_starts(zero):
        pieces[parameter] = []
        offset = 0
        while offset < parameter.numel():
            owner, position = divmod(start + offset, sizes[flat])
            size = min(parameter.numel() - offset, sizes[flat] - position)
            pieces[parameter].append(Piece(flat, owner, position, size, offset))
            offset += size
    return pieces
