"""Saves and loads weights and optimizer state independently of how they are sharded.

A canonical parameter is a trunk parameter or one expert's slice of a stacked parameter. Each has flat fp32 weights,
optimizer moments (two for AdamW, one for Muon) and a step count. A rank saves the ranges that it owns and loads ranges
by name, so the rank count, ZeRO stage and expert placement may change between saving and loading.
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
    """Yield (kind, shard, fp32 values) for this rank's weights and, after the first step, its optimizer moments.

    `kind` is `weight` or the name of the moment.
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
    """Load this rank's master weights and, if `moments`, its optimizer state with the step counts in `steps`.

    Not collective, so it may raise on a single rank. Call `shards.publish_masters()` once all ranks have succeeded.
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
