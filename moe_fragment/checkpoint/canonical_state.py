"""Saves and loads weights and optimizer state independently of how they are sharded.

State is stored per parameter, and stacked expert weights count as one parameter per expert. A parameter's state is its
flattened fp32 weights, its optimizer moments (two for AdamW, one for Muon) and its step count.

Each rank saves the parameter slices that it owns. Slices are loaded by parameter name and offset. The number of ranks,
the ZeRO stage and the expert placement may therefore change between saving and loading.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import torch

from moe_fragment.fabric import Fabric
from moe_fragment.sync import CanonicalVector, checksum
from moe_fragment.sync.sharded_state import MOMENTS, Shard, ShardedState, is_expert
from moe_fragment.sync.state import Reader

WEIGHT = "weight"
KINDS = (WEIGHT, *MOMENTS)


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


def step_counts(shards: ShardedState) -> dict[str, float]:
    """Return the optimizer's step count for each parameter of which this rank owns a shard."""
    return {
        shard.name: float(moments["step"])
        for shard in shards.shards
        if "step" in (moments := shards.moments(shard.flat))
    }


@torch.no_grad()
def restore(shards: ShardedState, read: Reader, steps: dict[str, float], *, moments: bool = True) -> None:
    """Load this rank's part of the fp32 master weights and optimizer state from a checkpoint.

    `steps` maps each parameter name to its optimizer step count. With `moments=False`, only the weights are loaded.

    This function is not collective, so it may fail on just one rank. After all ranks have succeeded, call
    `shards.publish_masters()` to copy the loaded weights into the model.
    """
    fresh: dict[int, dict[str, Any]] = {}
    for shard in [*shards.shards, *shards.mirrors]:
        master = shards.masters()[shard.flat]
        end = shard.position + shard.size
        master.data[shard.position : end] = read(WEIGHT, shard.name, shard.offset, shard.size).to(
            master.device
        )
        if not moments or shard.name not in steps:
            continue
        kinds = shards.moment_kinds(shard.flat)
        if shard.flat not in fresh:
            fresh[shard.flat] = {kind: torch.zeros_like(master) for kind in kinds}
            fresh[shard.flat]["step"] = torch.tensor(steps[shard.name], dtype=torch.float32)
        held = fresh[shard.flat]
        for kind in kinds:
            held[kind][shard.position : end] = read(kind, shard.name, shard.offset, shard.size).to(
                master.device
            )
    for flat, held in fresh.items():
        shards.set_moments(flat, held)


def trunk_checksum(shards: ShardedState, fabric: Fabric) -> int:
    """Return a bitwise checksum of the trunk that is independent of sharding. Collective over the cluster."""
    vector = CanonicalVector(shards.sizes(experts=False))
    masters = shards.masters()
    total = torch.zeros(1, dtype=torch.int64)
    for shard in shards.shards:
        if is_expert(shard.name):
            continue
        values = masters[shard.flat][shard.position : shard.position + shard.size]
        total += checksum(values, vector.starts[shard.name] + shard.offset)
    return int(fabric.cluster_sum(total))
