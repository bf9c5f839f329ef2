"""Saves and loads weights and optimizer state independently of how they are sharded.

State is stored per parameter, and stacked expert weights count as one parameter per expert. A parameter's state is its
flattened fp32 weights, its optimizer moments (two for AdamW, one for Muon) and its step count.

Each rank saves the parameter slices that it owns. Slices are loaded by parameter name and offset. The number of ranks,
the ZeRO stage and the expert placement may therefore change between saving and loading.
"""

from __future__ import annotations

from collections.abc import Iterator

import torch

from moe_fragment.sync.sharded_state import MOMENTS, Shard, ShardedState
from moe_fragment.sync.state import Reader

WEIGHT = "weight"
KINDS = (WEIGHT, *MOMENTS)
_READ_ELEMENTS = 2**20


def owned_ranges(shards: ShardedState) -> Iterator[tuple[str, Shard, torch.Tensor]]:
    """Iterate over the weights and optimizer moments that this rank owns.

    Each item is `(kind, shard, values)`. `kind` is "weight" or the name of an optimizer moment. `shard` identifies a
    slice of one parameter, and `values` is the fp32 data of that slice. Moments exist only after the first step.
    """
    masters = shards.masters()
    for shard in shards.shards:
        end = shard.position + shard.size
        yield WEIGHT, shard, masters[shard.flat].detach()[shard.position : end]
        moments = shards.moments(shard.flat)
        for kind in shards.moment_kinds(shard.flat):
            if kind in moments:
                yield kind, shard, moments[kind][shard.position : end]


@torch.no_grad()
def restore(shards: ShardedState, read: Reader, steps: dict[str, float], *, moments: bool = True) -> None:
    """Load this rank's part of the fp32 master weights and optimizer state from a checkpoint.

    `steps` maps each parameter name to its optimizer step count. With `moments=False`, only the weights are loaded.
    Optimizer state is overwritten in place, and reset where none is loaded.

    This function is not collective, so it may fail on just one rank. After all ranks have succeeded, call
    `shards.publish_masters()` to copy the loaded weights into the model.
    """
    by_flat: dict[int, list[Shard]] = {}
    for shard in [*shards.shards, *shards.mirrors]:
        by_flat.setdefault(shard.flat, []).append(shard)
    masters = shards.masters()
    for flat, parts in by_flat.items():
        _read_into(masters[flat].data, read, WEIGHT, parts)
        stepped = [part for part in parts if moments and part.name in steps]
        current = shards.moments(flat)
        if stepped:
            state = {"step": torch.tensor(steps[stepped[0].name], dtype=torch.float32)}
            for kind in shards.moment_kinds(flat):
                state[kind] = current[kind].zero_() if kind in current else torch.zeros_like(masters[flat])
                _read_into(state[kind], read, kind, stepped)
            shards.set_moments(flat, state)
        elif current:
            shards.set_moments(flat, {})


def _read_into(flat: torch.Tensor, read: Reader, kind: str, parts: list[Shard]) -> None:
    for shard in parts:
        for start in range(0, shard.size, _READ_ELEMENTS):
            size = min(_READ_ELEMENTS, shard.size - start)
            flat.narrow(0, shard.position + start, size).copy_(
                read(kind, shard.name, shard.offset + start, size)
            )
