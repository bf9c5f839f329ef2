"""Copies a vector from one sharding to another among the ranks of a cluster.

Data moves in rounds of bounded size, and both ends of a transfer derive the same rounds from the layouts. The transfers
cannot deadlock. In each round, a rank posts all its receives and sends before it waits. The peers of the rank in the
earliest round have therefore posted, or will post, everything that it waits for.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import zip_longest

import torch
import torch.distributed as dist

from moe_fragment.codecs import HostCopy, host_empty
from moe_fragment.fabric.intra_cluster import ClusterGroup
from moe_fragment.sync.batched_copies import scatter
from moe_fragment.sync.canonical import FlatRun

ROUND_ELEMENTS = 1 << 22
"""The most elements that one rank sends to another at a time. This bounds the staging buffers on host and device."""

Layouts = Sequence[Sequence[FlatRun]]
"""The ranges of a vector that each rank of a cluster holds, by local rank."""


def overlaps(sources: Iterable[FlatRun], targets: Iterable[FlatRun]) -> Iterator[tuple[FlatRun, FlatRun]]:
    """Yield each range that a source and a target share, as (part of the source, part of the target).

    The sources must not overlap each other. The result follows the order of `targets`.
    """
    ordered = sorted((run for run in sources if run.size), key=lambda run: run.start)
    ends = [run.start + run.size for run in ordered]
    for target in targets:
        for index in range(bisect_right(ends, target.start), len(ordered)):
            start, end = max(ordered[index].start, target.start), min(ends[index], target.start + target.size)
            if start >= end:
                break
            yield ordered[index].part(start, end), target.part(start, end)


def view_of(run: FlatRun, flats: Sequence[torch.Tensor]) -> torch.Tensor:
    """Return the elements of `run` as a view of the 1-D buffers `flats`."""
    return flats[run.flat].detach()[run.position : run.position + run.size]


class Redistribution:
    """One rank's plan for copying a vector from the `sources` layout to the `targets` layout.

    An element has at most one source, and any number of targets. Construction does not communicate.
    """

    def __init__(self, sources: Layouts, targets: Layouts, rank: int, dtype: torch.dtype) -> None:
        self._rank, self._dtype = rank, dtype
        sent = [_rounds(part for part, _ in overlaps(sources[rank], layout)) for layout in targets]
        received = [_rounds(part for _, part in overlaps(layout, targets[rank])) for layout in sources]
        rows = ([runs or [] for runs in row] for row in zip_longest(*sent, *received))
        self._rounds = [(row[: len(sent)], row[len(sent) :]) for row in rows]

    def copy(
        self, group: ClusterGroup, sources: Sequence[torch.Tensor], targets: Sequence[torch.Tensor]
    ) -> None:
        """Copy from the ranks' 1-D buffers `sources` into `targets`, on any device. Collective over `group`."""
        for sent_runs, received_runs in self._rounds:
            sent = {
                peer: [view_of(run, sources) for run in runs] for peer, runs in enumerate(sent_runs) if runs
            }
            received = {
                peer: [view_of(run, targets) for run in runs]
                for peer, runs in enumerate(received_runs)
                if runs
            }
            if self._rank in sent and sent[self._rank][0].device == received[self._rank][0].device:
                torch._foreach_copy_(received.pop(self._rank), sent.pop(self._rank))
            device = next((parts[0].device for parts in received.values()), torch.device("cpu"))
            copies = {peer: self._join(parts, device) for peer, parts in sent.items()}
            outgoing = {peer: copy.wait() for peer, copy in copies.items()}
            incoming = {
                peer: outgoing.pop(peer) if peer == self._rank else self._empty(parts, device)
                for peer, parts in received.items()
            }
            self._exchange(group, outgoing, incoming)
            for peer, parts in received.items():
                scatter(incoming[peer], parts, non_blocking=True)

    def _empty(self, parts: list[torch.Tensor], device: torch.device) -> torch.Tensor:
        return host_empty((sum(map(len, parts)),), self._dtype, device)

    def _join(self, parts: list[torch.Tensor], device: torch.device) -> HostCopy:
        """Concatenate `parts` in host memory from which `device` can copy without blocking."""
        if parts[0].device.type == "cpu":
            return HostCopy.of(torch.cat(parts, out=self._empty(parts, device)))
        return HostCopy.of(torch.cat(parts).to(self._dtype))

    def _exchange(
        self, group: ClusterGroup, outgoing: dict[int, torch.Tensor], incoming: dict[int, torch.Tensor]
    ) -> None:
        works = [
            dist.irecv(data, src=peer, group=group.control)
            for peer, data in incoming.items()
            if peer != self._rank
        ]
        works += [dist.isend(data, dst=peer, group=group.control) for peer, data in outgoing.items()]
        with group.clock.waiting(local=True):
            for work in works:
                assert work is not None
                work.wait()


def _rounds(runs: Iterable[FlatRun]) -> list[list[FlatRun]]:
    return batches(runs, ROUND_ELEMENTS)


def batches(runs: Iterable[FlatRun], size: int) -> list[list[FlatRun]]:
    """Cut `runs` into consecutive groups of `size` elements. The last group may be smaller."""
    groups: list[list[FlatRun]] = []
    room = 0
    for run in runs:
        start, end = run.start, run.start + run.size
        while start < end:
            if not room:
                groups.append([])
                room = size
            taken = min(room, end - start)
            groups[-1].append(run.part(start, start + taken))
            start, room = start + taken, room - taken
    return groups
