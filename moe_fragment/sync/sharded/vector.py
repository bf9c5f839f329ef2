"""Assigns each range of the synchronized parameters to one rank, its owner, which keeps and updates its sync state.

The owner is the rank whose shard holds the range. A codec's block must have a single owner, so a block that spans
several shards goes to one of their ranks. Only the weights of such blocks move between ranks.

An owner stores its ranges back to back in host memory, and processes them on its device one chunk at a time.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain

import torch

from moe_fragment.fabric.intra_cluster import ClusterGroup
from moe_fragment.sync.batched_copies import concatenate, scatter
from moe_fragment.sync.canonical import FlatRun, merge
from moe_fragment.sync.sharded.device import pin
from moe_fragment.sync.sharded.rail_vector import RailVector
from moe_fragment.sync.sharded.redistribution import Layouts, Redistribution, batches, overlaps, view_of

CHUNK_ELEMENTS = 1 << 22
"""The number of elements that a rank processes at a time, unless a single block is larger."""

_BORROWED = -1
"""The buffer index of the elements that a rank owns but that lie in another rank's shard."""


@dataclass(frozen=True)
class Chunk:
    """Ranges of a vector that one rank processes together. They all cross the same rail."""

    index: int
    """The number of the chunk among those of its rank."""
    rail: int
    runs: list[FlatRun]

    @property
    def span(self) -> slice:
        """The chunk's place in its rank's state buffers."""
        return slice(self.runs[0].position, self.runs[-1].position + self.runs[-1].size)

    @property
    def size(self) -> int:
        """The number of elements in the chunk."""
        return sum(run.size for run in self.runs)


class ShardedVector:
    """Divides the sync state of flattened parameters among all ranks of a cluster. Construction does not communicate.

    Args:
        rails: describes the parameters, the ranks' shards, and the slice that each rail carries.
        device: where this rank computes.
        block: the number of consecutive elements that must stay on one rank, counted from the start of a rail's slice.
        single_blocks: whether each block must be processed separately.
        on_gateways: whether each gateway keeps the state of its rail's whole slice instead.
        loads: counts, by rank, the elements of assigned blocks that span several shards. Pass the same counter for
            several vectors to balance these blocks over all of them.
    """

    def __init__(
        self,
        rails: RailVector,
        device: torch.device,
        *,
        block: int = 1,
        single_blocks: bool = False,
        on_gateways: bool = False,
        loads: Counter[int] | None = None,
    ) -> None:
        self.rails, self.fabric, self.device, self.dtype = rails, rails.fabric, device, rails.dtype
        self._rank = rank = self.fabric.local_rank
        holders = rails.on_gateways(rails.intervals) if on_gateways else rails.shards
        step = block if single_blocks else max(1, CHUNK_ELEMENTS // block) * block
        self.chunks_by_rank: list[list[Chunk]] = [[] for _ in holders]
        loads = Counter() if loads is None else loads
        for rail, (low, high) in enumerate(rails.intervals):
            for owner, ranges in _assign(holders, low, high, block, loads).items():
                chunks = self.chunks_by_rank[owner]
                for runs in batches(_packed(ranges, 0, chunks[-1].span.stop if chunks else 0), step):
                    chunks.append(Chunk(len(chunks), rail, runs))
        self.layouts = [
            merge(run for chunk in chunks for run in chunk.runs) for chunks in self.chunks_by_rank
        ]
        """The ranges whose state each rank keeps, with their positions in its state buffers."""
        self.chunks = self.chunks_by_rank[rank]
        self.size = sum(chunk.size for chunk in self.chunks)
        """The number of elements whose state this rank keeps."""
        borrowed = [
            _packed(_uncovered(owned, shard), _BORROWED, 0)
            for owned, shard in zip(self.layouts, rails.shards, strict=True)
        ]
        self._borrowed_size = sum(run.size for run in borrowed[rank])
        self._fetch = Redistribution(rails.shards, borrowed, rank, self.dtype)
        self._return = Redistribution(borrowed, rails.shards, rank, self.dtype)
        self._mirror = Redistribution(rails.shards, rails.mirrors, rank, self.dtype)
        self._parts = [
            [*overlaps(chain(rails.shards[rank], borrowed[rank]), chunk.runs)] for chunk in self.chunks
        ]

    def empty(self) -> torch.Tensor:
        """Allocate an uninitialized host buffer for this rank's state."""
        return pin(torch.empty(self.size, dtype=self.dtype), self.device)

    def pieces(self) -> Iterator[tuple[str, int, int, int]]:
        """Yield the parts of parameters whose state this rank keeps.

        Each is (parameter name, offset in the parameter, number of elements, offset in a state buffer).
        """
        vector = self.rails.vector
        names = [*vector.sizes]
        whole = (FlatRun(vector.starts[name], vector.sizes[name], at, 0) for at, name in enumerate(names))
        for parameter, owned in overlaps(whole, self.layouts[self._rank]):
            yield names[parameter.flat], parameter.position, owned.size, owned.position

    def open(
        self, flats: Sequence[torch.Tensor], *, read: bool = True, group: ClusterGroup | None = None
    ) -> list[torch.Tensor]:
        """Return the buffers through which `parts`, `read` and `write` access sharded weights or gradients.

        They are this rank's 1-D buffers, `flats`, and one more for the elements that it needs from other ranks. With
        `read=False`, those elements are not fetched. Collective over the cluster; a background thread passes its own
        `group`.
        """
        buffers = [*flats, torch.empty(self._borrowed_size, dtype=self.dtype)]
        if read:
            self._fetch.copy(group or self.fabric.group, buffers, buffers)
        return buffers

    def flush(self, buffers: Sequence[torch.Tensor]) -> None:
        """Send the changes to `buffers`, the result of `open`, to the other ranks that hold these elements.

        Collective over the cluster.
        """
        self._return.copy(self.fabric.group, buffers, buffers)
        self._mirror.copy(self.fabric.group, buffers, buffers)

    def parts(self, buffers: Sequence[torch.Tensor], chunk: Chunk) -> Iterator[tuple[slice, torch.Tensor]]:
        """Yield (span in the chunk, view of `buffers`) for each contiguous part of `chunk`, in order."""
        for held, owned in self._parts[chunk.index]:
            start = owned.position - chunk.span.start
            yield slice(start, start + owned.size), view_of(held, buffers)

    def read(self, buffers: Sequence[torch.Tensor], chunk: Chunk) -> torch.Tensor:
        """Return a chunk's values on this rank's device. The result may be a view of `buffers`."""
        return concatenate([part for _, part in self.parts(buffers, chunk)], self.device)

    def write(self, buffers: Sequence[torch.Tensor], chunk: Chunk, values: torch.Tensor) -> None:
        """Copy a chunk's `values` into `buffers`. Call `flush` after the last chunk."""
        scatter(values, [part for _, part in self.parts(buffers, chunk)])

    def collect(self, flats: Sequence[torch.Tensor], *, pinned: bool = True) -> torch.Tensor:
        """Copy sharded weights or gradients, `flats`, into a new state buffer. Collective over the cluster.

        Pinning is slow, so pass `pinned=False` for a buffer that is used only once.
        """
        buffers = self.open(flats)
        state = self.empty() if pinned else torch.empty(self.size, dtype=self.dtype)
        for chunk in self.chunks:
            parts = [part for _, part in self.parts(buffers, chunk)]
            if all(part.is_cpu for part in parts):
                torch.cat(parts, out=state[chunk.span])
            else:
                state[chunk.span].copy_(concatenate(parts, self.device))
        return state

    def distribute(self, state: torch.Tensor, flats: Sequence[torch.Tensor]) -> None:
        """Copy a state buffer into the sharded weights, `flats`. Collective over the cluster."""
        buffers = self.open(flats, read=False)
        for chunk in self.chunks:
            self.write(buffers, chunk, state[chunk.span])
        self.flush(buffers)

    def gathering(self, targets: Layouts) -> Redistribution:
        """Return a plan that copies from the ranks' state buffers to the layout `targets`."""
        return Redistribution(self.layouts, targets, self._rank, self.dtype)

    def scattering(self, sources: Layouts) -> Redistribution:
        """Return a plan that copies from the layout `sources` to the ranks' state buffers."""
        return Redistribution(sources, self.layouts, self._rank, self.dtype)


def chunk_spans(span: slice) -> Iterator[slice]:
    """Cut a span of a state buffer into parts that are small enough for the device."""
    for start in range(span.start, span.stop, CHUNK_ELEMENTS):
        yield slice(start, min(start + CHUNK_ELEMENTS, span.stop))


def _assign(
    holders: Layouts, low: int, high: int, block: int, loads: Counter[int]
) -> dict[int, list[tuple[int, int]]]:
    """Cut [low, high) into blocks, and give each to a rank that holds much of it. Return (start, end) pairs by rank."""
    ranges: dict[int, list[tuple[int, int]]] = defaultdict(list)
    shared: dict[int, Counter[int]] = defaultdict(Counter)
    for rank, runs in enumerate(holders):
        for run, _ in overlaps(runs, [FlatRun(low, high - low, 0, 0)]):
            start, end = run.start, run.start + run.size
            first = min(end, start + (low - start) % block)
            last = max(first, end - (end - low) % block)
            if first < last:
                ranges[rank].append((first, last))
            for begin, stop in ((start, first), (last, end)):
                if begin < stop:
                    shared[begin - (begin - low) % block][rank] += stop - begin
    for start, held in sorted(shared.items()):
        end, most = min(start + block, high), max(held.values())
        # ZeRO-3 can spread every block evenly over all ranks, so near-ties go to the rank with the least work.
        *_, rank = min((loads[rank], -size, rank) for rank, size in held.items() if 2 * size >= most)
        ranges[rank].append((start, end))
        loads[rank] += end - start
    return ranges


def _packed(ranges: Iterable[tuple[int, int]], flat: int, position: int) -> list[FlatRun]:
    """Lay out (start, end) ranges in ascending order and without gaps, from `position` in buffer number `flat`."""
    runs = []
    for start, end in sorted(ranges):
        runs.append(FlatRun(start, end - start, flat, position))
        position += end - start
    return merge(runs)


def _uncovered(runs: Sequence[FlatRun], cover: Sequence[FlatRun]) -> Iterator[tuple[int, int]]:
    """Yield the (start, end) ranges of `runs` that are not in `cover`, which must be sorted."""
    ends = [run.start + run.size for run in cover]
    for run in runs:
        start, end = run.start, run.start + run.size
        for index in range(bisect_right(ends, start), len(cover)):
            if cover[index].start >= end:
                break
            if start < cover[index].start:
                yield start, cover[index].start
            start = ends[index]
        if start < end:
            yield start, end
