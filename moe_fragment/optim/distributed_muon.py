"""Muon's orthogonalization for matrices that ZeRO has sharded over a cluster's ranks.

Only a complete matrix can be orthogonalized, but ZeRO-1 and ZeRO-2 split matrices at slice boundaries, and ZeRO-3
splits all of them. Each sharded matrix is gathered on one rank and its update is scattered back. Matrices are processed
in batches of bounded size, each with two all-to-alls over the whole group. The assignment of matrices to ranks depends
only on the layout, so all ranks agree on it without communication.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from moe_fragment.optim.muon import replace_with_updates
from moe_fragment.optim.muon_parameters import MatrixLayout
from moe_fragment.settings.train import muon_stack
from moe_fragment.sync.batched_copies import scatter


class MatrixShard(NamedTuple):
    """The part of a matrix that this rank holds, and where that part is stored.

    The shard covers elements [offset, offset + size) of the flattened matrix `name`. The rank stores all its shards in
    a list of 1-D buffers. This shard starts at `buffers[flat][position]`.
    """

    name: str
    offset: int
    size: int
    flat: int
    position: int


@dataclass(frozen=True)
class _RankRange:
    """A contiguous slice of a flattened matrix, and the rank that holds the slice.

    `rank` is the index within the process group, not the global rank.
    """

    rank: int
    offset: int
    size: int


class DistributedMuon:
    """Orthogonalizes the updates of matrices that are sharded over the ranks of `group`.

    Args:
        shards: the slices of the flattened matrices that this rank holds.
        gather: all-gathers one object from each rank of the cluster.
        device: where the matrices are orthogonalized.
        dtype: the precision of the Newton-Schulz iterations. It must be equal on all clusters that hold a replica.
        reproducible: names of the matrices whose replicas on other clusters must stay bit-identical.
    """

    def __init__(
        self,
        shards: Sequence[MatrixShard],
        matrices: Mapping[str, MatrixLayout],
        group: dist.ProcessGroup,
        gather: Callable[[Any], list[Any]],
        device: torch.device,
        dtype: torch.dtype,
        reproducible: Collection[str] = (),
    ) -> None:
        self._matrices = matrices
        self._group = group
        self._dtype = dtype
        self._reproducible = frozenset(reproducible)
        self._complete = self._merge(shard for shard in shards if shard.size == matrices[shard.name].numel)
        """The matrices that this rank holds in full. Adjacent ones of the same kind form one shard."""
        sharded = [shard for shard in shards if shard.size != matrices[shard.name].numel]
        self._sharded = {shard.name: shard for shard in sharded}
        assert len(self._sharded) == len(sharded), "a rank holds one range of a matrix"
        members = dist.get_process_group_ranks(group)
        self._rank = members.index(dist.get_rank())
        self._ranks = len(members)
        self._pieces: dict[str, list[_RankRange]] = defaultdict(list)
        gathered = gather([(shard.name, shard.offset, shard.size) for shard in sharded])
        for rank, member in enumerate(members):
            for name, offset, size in gathered[member]:
                self._pieces[name].append(_RankRange(rank, offset, size))
        self._rounds = list(self._plan(self._ranks * muon_stack(on_cpu=device.type == "cpu")))
        """For each round, the rank that orthogonalizes each matrix, by matrix name."""

    def _merge(self, shards: Iterable[MatrixShard]) -> list[MatrixShard]:
        merged: list[MatrixShard] = []
        for shard in sorted(shards, key=lambda shard: (shard.flat, shard.position)):
            last = merged[-1] if merged else None
            if (
                last is not None
                and (last.flat, last.position + last.size) == (shard.flat, shard.position)
                and self._matrices[last.name] == self._matrices[shard.name]
                and (last.name in self._reproducible) == (shard.name in self._reproducible)
            ):
                merged[-1] = last._replace(size=last.size + shard.size)
            else:
                merged.append(shard)
        return merged

    def _plan(self, round_size: int) -> Iterator[dict[str, int]]:
        batch: list[str] = []
        capacity = round_size
        for name in sorted(self._pieces):
            if batch and capacity < self._matrices[name].numel:
                yield self._assign(batch)
                batch = []
                capacity = round_size
            batch.append(name)
            capacity -= self._matrices[name].numel
        if batch:
            yield self._assign(batch)

    def _assign(self, names: Sequence[str]) -> dict[str, int]:
        """Assign the matrices to ranks, largest first, each to the least loaded rank."""
        loads = [0] * self._ranks
        owners = {}
        for name in sorted(names, key=lambda name: (-self._matrices[name].numel, name)):
            owners[name] = rank = loads.index(min(loads))
            loads[rank] += self._matrices[name].numel
        return dict(sorted(owners.items()))

    @torch.no_grad()
    def orthogonalize(self, flats: Sequence[torch.Tensor]) -> None:
        """Replace the momentum in `flats` with Muon's orthogonalized updates. Collective over the group.

        `flats` are the 1-D buffers that hold this rank's shards of the matrices.
        """
        for owners in self._rounds:
            self._orthogonalize_sharded(flats, owners)
        self._orthogonalize_local(
            {
                shard.name: flats[shard.flat][shard.position : shard.position + shard.size]
                for shard in self._complete
            }
        )

    def _orthogonalize_sharded(self, flats: Sequence[torch.Tensor], owners: Mapping[str, int]) -> None:
        outgoing = [
            [self._sharded[name] for name, owner in owners.items() if owner == rank and name in self._sharded]
            for rank in range(self._ranks)
        ]
        assigned = [name for name, owner in owners.items() if owner == self._rank]
        incoming = [
            [(name, piece) for name in assigned for piece in self._pieces[name] if piece.rank == rank]
            for rank in range(self._ranks)
        ]
        views = [
            flats[shard.flat][shard.position : shard.position + shard.size]
            for shards in outgoing
            for shard in shards
        ]
        sent = torch.cat(views) if views else flats[0].new_empty(0)
        sent_sizes = [sum(shard.size for shard in shards) for shards in outgoing]
        received_sizes = [sum(piece.size for _, piece in pieces) for pieces in incoming]
        received = sent.new_empty(sum(received_sizes))
        dist.all_to_all_single(received, sent, received_sizes, sent_sizes, group=self._group)
        complete = {name: sent.new_empty(self._matrices[name].numel) for name in assigned}
        targets = [
            complete[name][piece.offset : piece.offset + piece.size]
            for pieces in incoming
            for name, piece in pieces
        ]
        scatter(received, targets)
        self._orthogonalize_local(complete)
        if targets:
            torch.cat(targets, out=received)
        dist.all_to_all_single(sent, received, sent_sizes, received_sizes, group=self._group)
        scatter(sent, views)

    def _orthogonalize_local(self, complete: Mapping[str, torch.Tensor]) -> None:
        """Orthogonalize complete matrices in place. Each tensor may hold several, of the kind that its key names."""
        views: dict[bool, list[torch.Tensor]] = defaultdict(list)
        for name, values in complete.items():
            views[name in self._reproducible].append(self._matrices[name].view(values))
        for reproducible, group in views.items():
            replace_with_updates(group, self._dtype, reproducible=reproducible)
