"""Turns the gradients of matrices into Muon's directions, however a cluster's ranks hold them.

ZeRO cuts matrices apart: ZeRO-1 and 2 at the borders of each rank's slice, ZeRO-3 all of them into as many pieces as
there are ranks. Only a whole matrix can be orthogonalised. Each that is cut goes to one of its ranks, and its direction
comes back, in rounds of bounded size: two all-to-alls, in which every rank of the group takes part with what it has.

Which rank turns which matrix follows from the layout alone, so that all agree without asking.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from moe_fragment.optim.muon import directions
from moe_fragment.optim.muon_parameters import Matrices

ROUND_ELEMENTS = 2**22
"""Numbers that a rank turns in one go, or one matrix if that has more."""


class MatrixShard(NamedTuple):
    """A mapping of `size` elements of matrix `name`, starting at `offset`, to `position` in buffer `flat`."""

    name: str
    offset: int
    size: int
    flat: int
    position: int


@dataclass(frozen=True)
class _Piece:
    """What a rank holds of a matrix."""

    rank: int
    """In the group."""
    offset: int
    size: int


class Turning:
    """One rank's part in it.

    Args:
        shards: of this rank, of parameters that are matrices.
        matrices: how their numbers lie, by canonical name.
        group: of the ranks that share them.
        gather: collects one object per rank of the cluster.
        dtype: in which matrices are multiplied.
        alike: names of those that other clusters have equal copies of; see `muon.orthogonal_alike`.
    """

    def __init__(
        self,
        shards: Sequence[MatrixShard],
        matrices: Mapping[str, Matrices],
        group: dist.ProcessGroup,
        gather: Callable[[Any], list[Any]],
        dtype: torch.dtype,
        alike: Collection[str] = (),
    ) -> None:
        self._matrices, self._group, self._dtype, self._alike = matrices, group, dtype, alike
        self._whole = [shard for shard in shards if shard.size == matrices[shard.name].numel]
        cut = [shard for shard in shards if shard.size != matrices[shard.name].numel]
        self._cut = {shard.name: shard for shard in cut}
        assert len(self._cut) == len(cut), "a rank holds one range of a matrix"
        members = dist.get_process_group_ranks(group)
        self._rank, self._ranks = members.index(dist.get_rank()), len(members)
        self._pieces: dict[str, list[_Piece]] = defaultdict(list)
        everywhere = gather([(shard.name, shard.offset, shard.size) for shard in cut])
        for rank, member in enumerate(members):
            for name, offset, size in everywhere[member]:
                self._pieces[name].append(_Piece(rank, offset, size))
        self._rounds = list(self._plan())
        """Of each, who turns which matrices."""

    def _plan(self) -> Iterator[dict[str, int]]:
        together: list[str] = []
        room = self._ranks * ROUND_ELEMENTS
        for name in sorted(self._pieces):
            if together and room < self._matrices[name].numel:
                yield self._share_out(together)
                together, room = [], self._ranks * ROUND_ELEMENTS
            together.append(name)
            room -= self._matrices[name].numel
        if together:
            yield self._share_out(together)

    def _share_out(self, names: Sequence[str]) -> dict[str, int]:
        """The largest first, each to the rank that has least to do."""
        loads = [0] * self._ranks
        turners = {}
        for name in sorted(names, key=lambda name: (-self._matrices[name].numel, name)):
            turners[name] = rank = loads.index(min(loads))
            loads[rank] += self._matrices[name].numel
        return dict(sorted(turners.items()))

    @torch.no_grad()
    def turn(self, flats: Sequence[torch.Tensor]) -> None:
        """Replace gradients with momentum by directions, in the flat buffers; collective over the group."""
        for turners in self._rounds:
            self._turn_cut(flats, turners)
        self._turn_here(
            {
                shard.name: flats[shard.flat][shard.position : shard.position + shard.size]
                for shard in self._whole
            }
        )

    def _turn_cut(self, flats: Sequence[torch.Tensor], turners: Mapping[str, int]) -> None:
        own = [
            [self._cut[name] for name, turner in turners.items() if turner == rank and name in self._cut]
            for rank in range(self._ranks)
        ]
        """Pieces of this rank, by who turns them."""
        here = [name for name, turner in turners.items() if turner == self._rank]
        coming = [
            [(name, piece) for name in here for piece in self._pieces[name] if piece.rank == rank]
            for rank in range(self._ranks)
        ]
        """Pieces of what is turned here, by who has them."""
        views = [
            flats[shard.flat][shard.position : shard.position + shard.size]
            for shards in own
            for shard in shards
        ]
        sent = torch.cat(views) if views else flats[0].new_empty(0)
        sent_sizes = [sum(shard.size for shard in shards) for shards in own]
        come_sizes = [sum(piece.size for _, piece in pieces) for pieces in coming]
        come = sent.new_empty(sum(come_sizes))
        dist.all_to_all_single(come, sent, come_sizes, sent_sizes, group=self._group)
        whole = {name: sent.new_empty(self._matrices[name].numel) for name in here}
        targets = [
            whole[name][piece.offset : piece.offset + piece.size]
            for pieces in coming
            for name, piece in pieces
        ]
        for target, part in zip(targets, come.split([len(target) for target in targets]), strict=True):
            target.copy_(part)
        self._turn_here(whole)
        if targets:
            torch.cat(targets, out=come)
        dist.all_to_all_single(sent, come, sent_sizes, come_sizes, group=self._group)
        for view, part in zip(views, sent.split([len(view) for view in views]), strict=True):
            view.copy_(part)

    def _turn_here(self, whole: Mapping[str, torch.Tensor]) -> None:
        """Turn matrices that are there in full, in place."""
        kinds: dict[tuple[Matrices, bool], list[torch.Tensor]] = defaultdict(list)
        for name, numbers in whole.items():
            kinds[self._matrices[name], name in self._alike].append(self._matrices[name].view(numbers))
        for (matrices, alike), views in kinds.items():
            together = max(1, ROUND_ELEMENTS // matrices.numel)
            for first in range(0, len(views), together):
                some = views[first : first + together]
                stack_NRC = torch.cat(some)
                turned_NRC = directions(stack_NRC if alike else stack_NRC.to(self._dtype), alike=alike)
                for view, turned in zip(some, turned_NRC.split(len(some[0])), strict=True):
                    view.copy_(turned)
