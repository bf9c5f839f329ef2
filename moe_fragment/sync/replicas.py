"""Describes where the parameters that clusters synchronize are stored.

The layout records which clusters hold a copy of each parameter, and which part of the parameter this rank holds.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property

import torch

from moe_fragment.codecs import Codec
from moe_fragment.fabric import Fabric
from moe_fragment.settings.sync import SyncConfig
from moe_fragment.sync.buffer_ranges import BufferRanges
from moe_fragment.sync.canonical import CanonicalVector, FlatRun, clip
from moe_fragment.sync.cluster_health import ClusterHealth
from moe_fragment.sync.sharded.rail_vector import RailVector
from moe_fragment.sync.sharded_state import Shard, ShardedState, is_expert
from moe_fragment.sync.state import checksum


@dataclass(frozen=True)
class ReplicaGroup:
    """A group of parameters that are replicated on the same set of clusters.

    Attributes:
        among: the indices of these clusters.
        sizes: the number of elements of each parameter, by name.
    """

    among: tuple[int, ...]
    sizes: dict[str, int]
    experts: bool = False


@dataclass
class ReplicaLayout:
    """Describes where the parameters that clusters synchronize are stored.

    Parameters are grouped by the set of clusters that hold a copy. Within a cluster, ZeRO may split a parameter across
    ranks, so the layout also records which parts this rank holds.

    All ranks of the cluster must call `vector`, `window` and `align_tied_gradients` together.
    """

    fabric: Fabric
    shards: ShardedState
    groups: list[ReplicaGroup]
    """The trunk's replica group, followed by the groups of replicated experts.

    A cluster that does not hold a group's parameters has an empty entry, because it still votes in that group's syncs.
    """
    health: ClusterHealth = field(default_factory=ClusterHealth)
    """What is known to be wrong with this cluster's replicas."""

    @cached_property
    def pinned(self) -> BufferRanges:
        """This rank's shards of the experts that not all clusters hold. They receive the tokens of other clusters."""
        return BufferRanges(shard for shard in self.shards.shards if shard.name in self._pinned_names)

    @cached_property
    def replicated(self) -> BufferRanges:
        """This rank's shards of all other parameters."""
        return BufferRanges(shard for shard in self.shards.shards if shard.name not in self._pinned_names)

    @cached_property
    def _pinned_names(self) -> set[str]:
        holders = expert_holders(self.shards)
        return {name for name, among in holders.items() if among != self.fabric.all_clusters}

    def build_codec(self, config: SyncConfig) -> Codec:
        """Return a new codec that computes on this rank's device."""
        codec = config.build_codec()
        codec.accelerator = self.shards.engine.device
        return codec

    def vector(self, sizes: Mapping[str, int]) -> RailVector:
        """Return a `RailVector` that gathers sharded parameters from the cluster's ranks onto its gateways.

        `sizes` maps the name of each parameter to gather to its number of elements.
        """
        vector = CanonicalVector(sizes)
        owned = _runs(vector, self.shards.shards)
        mirrors = _runs(vector, self.shards.mirrors)
        return RailVector(self.fabric, vector, owned, mirrors=mirrors)

    def window(self, group: int, start: int, size: int) -> RailVector:
        """Return a `RailVector` for one slice of the parameters in `self.groups[group]`.

        A `RailVector` gathers sharded values onto the cluster's gateways and scatters results back to the ranks. The
        slice is `[start : start + size]` of the group's flattened, concatenated parameters.
        """
        vector = CanonicalVector(self.groups[group].sizes)
        owned = clip(_runs(vector, self.shards.shards), start, size)
        mirrors = clip(_runs(vector, self.shards.mirrors), start, size)
        return RailVector(self.fabric, CanonicalVector({"window": size}), owned, mirrors=mirrors)

    def align_tied_gradients(self, flats: Sequence[torch.Tensor]) -> None:
        """Make the gradients of tied weights bitwise equal on all pipeline stages.

        The stages sum these gradients in different orders, so their results differ by rounding. `flats` are this rank's
        1-D gradient buffers, which are updated in place.
        """
        if self._tied is not None:
            self._tied.distribute(self._tied.collect(flats), flats)

    @cached_property
    def _tied(self) -> RailVector | None:
        names = set().union(*self.fabric.cluster_gather({shard.name for shard in self.shards.mirrors}))
        return self.vector({name: self.groups[0].sizes[name] for name in names}) if names else None


def replica_groups(fabric: Fabric, shards: ShardedState) -> list[ReplicaGroup]:
    """Group the parameters by the set of clusters that replicate them: the trunk first, then replicated experts."""
    trunk = ReplicaGroup(fabric.all_clusters, shards.sizes(experts=False))
    if (shared := shards.engine.shared) is not None:
        tied = {name: size for name, size in trunk.sizes.items() if name in shared.names}
        trunk = ReplicaGroup(shared.among, tied)
    holders = expert_holders(shards)
    sizes = shards.sizes(experts=True)
    return [trunk] + [
        ReplicaGroup(among, {name: sizes[name] for name in sizes if holders[name] == among}, experts=True)
        for among in shards.engine.fragmented.replica_sets()
    ]


def expert_holders(shards: ShardedState) -> dict[str, tuple[int, ...]]:
    """Map the name of each expert parameter on this cluster to the indices of all clusters that have a copy."""
    holders = {}
    for name in shards.sizes(experts=True):
        parameter, _, expert = name.partition("#")
        holders[name] = shards.engine.fragmented.holders(parameter, int(expert))
    return holders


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


def _runs(vector: CanonicalVector, shards: Sequence[Shard]) -> list[FlatRun]:
    return [
        FlatRun(vector.starts[shard.name] + shard.offset, shard.size, shard.flat, shard.position)
        for shard in shards
        if shard.name in vector.sizes
    ]
