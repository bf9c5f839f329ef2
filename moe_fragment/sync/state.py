"""Converts cross-cluster sync state, such as outer momentum, to and from checkpoint tensors.

The state is stored per parameter, so a checkpoint loads with any number of ranks and rails.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

import torch

from moe_fragment.codecs.chunks import chunk_size, chunks
from moe_fragment.sync.sharded.rail_vector import RailVector
from moe_fragment.sync.sharded.vector import ShardedVector

OUTER = "outer_weight"
"""Checkpoint tensor kind for the global weights."""
SERVED = "served_weight"
"""Checkpoint tensor kind for the parameter server's global weights."""
OUTER_PREFIX = "outer_"
SERVED_PREFIX = "served_"
"""The kinds of the outer optimizer's state have the same prefix as the weights."""
VELOCITY = "outer_velocity"
SERVED_VELOCITY = "served_velocity"
"""The kinds of the built-in outer optimizer's momentum."""
FEEDBACK = "error_feedback"
LOST = "error_pending"
"""Checkpoint tensor kinds for the error-feedback residual, and for the residual that a sync in flight will leave."""
PUSHED = "pushed_weight"
"""Checkpoint tensor kind for the local weights as of an update that was sent, and whose result is not applied yet."""
IN_FLIGHT = "in_flight"
"""Checkpoint tensor kind for a mean pseudo-gradient that will be applied at a later step."""

_MAX_CHECKSUM_CHUNK = 1 << 22
"""Limits the temporary memory of `checksum` on an accelerator to 64 MiB."""

StoredPiece = tuple[str, str, int, torch.Tensor]
"""A slice of a checkpoint tensor: (kind, parameter name, offset in the parameter, values)."""

Reader = Callable[[str, str, int, int], torch.Tensor]
"""Reads a slice of a checkpoint tensor: (kind, parameter name, offset, size) -> fp32 [size]."""

Contains = Callable[[str, str], bool]
"""Returns whether a checkpoint has a tensor with the given kind and parameter name."""


def split_interval(
    vector: RailVector | ShardedVector, kind: str, interval: torch.Tensor
) -> Iterator[StoredPiece]:
    """Split this rank's shard of the sync state into one tensor per parameter, for a checkpoint.

    `interval` is the shard as a 1-D tensor, and `vector` describes its layout. `kind` names the state, such as global
    weights or outer momentum.
    """
    for name, offset, size, start in vector.pieces():
        yield kind, name, offset, interval[start : start + size]


def read_interval(
    vector: RailVector | ShardedVector, kind: str, read: Reader, *, out: torch.Tensor | None = None
) -> torch.Tensor:
    """Read this rank's shard of the sync state from a checkpoint, as one 1-D fp32 tensor.

    The checkpoint stores the state per parameter. `vector` says which parts of which parameters are in the shard.
    `kind` selects the state to read, such as global weights or outer momentum. The result is new unless `out` is given.
    """
    interval = torch.empty(vector.size, dtype=torch.float32) if out is None else out
    for name, offset, size, start in vector.pieces():
        interval[start : start + size] = read(kind, name, offset, size)
    return interval


def checksum(values: torch.Tensor, first: int) -> int:
    """Return a checksum of the bit patterns in the 1-D fp32 tensor `values`.

    `values` is a slice of a longer vector and starts at offset `first`. Each element is read as an integer and
    multiplied by its position in that vector. The products are summed modulo 2**64. Adding the checksums of all slices
    therefore gives the checksum of the whole vector.
    """
    return int(device_checksum(values, first))


def device_checksum(values: torch.Tensor, first: int) -> torch.Tensor:
    """Return the result of `checksum` as an int64 scalar on the device of `values`, without waiting for it."""
    step = min(chunk_size(len(values), values.device), _MAX_CHECKSUM_CHUNK)
    positions = torch.arange(first + 1, first + 1 + step, device=values.device)
    products = torch.empty_like(positions)
    total = positions.new_zeros(())
    for _, chunk in chunks(values.detach().view(torch.int32), step):
        total += products[: len(chunk)].copy_(chunk).mul_(positions[: len(chunk)]).sum()
        positions += step
    return total
