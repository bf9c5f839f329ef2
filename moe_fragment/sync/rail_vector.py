"""Gathers sharded parameters from a cluster's ranks onto its gateways, and scatters them back.

The parameters are treated as one concatenated vector. Each gateway exchanges one contiguous slice of the vector with
other clusters, however the ranks shard it. Scattering also updates duplicates, such as a tied embedding on the last
pipeline stage. The code calls a slice an "interval" and a duplicate a "mirror".

Data moves in rounds of bounded size, and both ends of a transfer derive the same rounds from the layout. The transfers
cannot deadlock. In each round, a rank posts all its receives and sends before it waits. The peers of the rank in the
earliest round have therefore posted, or will post, everything that it waits for.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import zip_longest

import torch
import torch.distributed as dist

from moe_fragment.codecs import HostCopy, host_empty
from moe_fragment.fabric import Fabric
from moe_fragment.sync.canonical import CanonicalVector, FlatRun, interval, merge

ROUND_ELEMENTS = 1 << 22
"""The most elements that one rank sends to another at a time. This bounds the staging buffers on host and device."""


@dataclass(frozen=True)
class _Slice:
    """A contiguous range of parameter elements that is copied between a rank and a gateway.

    Attributes:
        flat: the index of the rank's buffer that holds the range.
        position: where the range starts in the rank's buffer.
        offset: where the range starts in the gateway's buffer.
        size: the number of elements.
    """

    flat: int
    position: int
    offset: int
    size: int

    def on_rank(self, flats: Sequence[torch.Tensor]) -> torch.Tensor:
        """Return this range as a view of a rank's buffers."""
        return flats[self.flat][self.position : self.position + self.size]

    def on_gateway(self, buffer: torch.Tensor) -> torch.Tensor:
        """Return this range as a view of a gateway's buffer."""
        return buffer[self.offset : self.offset + self.size]


@dataclass(frozen=True)
class _ExchangePlan:
    """The parameter ranges that this rank exchanges with the ranks of its cluster in one round.

    Both lists are indexed by the peer's local rank.
    """

    local: list[list[_Slice]]
    """Ranges of this rank's buffers that belong to each gateway's slice of the vector."""
    remote: list[list[_Slice]]
    """Ranges of each rank's buffers that belong to this gateway's slice of the vector."""


def _slices(runs: Sequence[FlatRun], low: int, high: int) -> list[_Slice]:
    slices = []
    for run in runs:
        start, end = max(run.start, low), min(run.start + run.size, high)
        if start < end:
            slices.append(_Slice(run.flat, run.position + start - run.start, start - low, end - start))
    return slices


def _rounds(slices: list[_Slice]) -> list[list[_Slice]]:
    """Cut `slices` into consecutive groups of at most `ROUND_ELEMENTS` elements."""
    rounds: list[list[_Slice]] = []
    room = 0
    for piece in slices:
        done = 0
        while done < piece.size:
            if not room:
                rounds.append([])
                room = ROUND_ELEMENTS
            size = min(room, piece.size - done)
            rounds[-1].append(_Slice(piece.flat, piece.position + done, piece.offset + done, size))
            done, room = done + size, room - size
    return rounds


class RailVector:
    """Moves sharded parameters or gradients between a cluster's ranks and its gateways.

    The tensors are treated as one concatenated vector, and each gateway handles one contiguous slice. Construction,
    `collect` and `distribute` are collective over the cluster.

    Args:
        runs: the ranges of the vector that this rank owns. Each element must have exactly one owner in the cluster.
        mirrors: the ranges that this rank duplicates from another rank, such as a tied embedding.

    Raises:
        ValueError: the ranks' ranges overlap or leave a gap.
    """

    def __init__(
        self,
        fabric: Fabric,
        vector: CanonicalVector,
        runs: Sequence[FlatRun],
        *,
        mirrors: Sequence[FlatRun] = (),
        dtype: torch.dtype = torch.float32,
    ) -> None:
        self.fabric = fabric
        self.vector = vector
        self.dtype = dtype
        layouts: list[tuple[list[FlatRun], list[FlatRun]]] = fabric.cluster_gather(
            (merge(runs), merge(mirrors))
        )
        _check_cover([run for owned, _ in layouts for run in owned], vector.size)
        self.low = self.high = 0
        """Bounds of this gateway's slice of the vector; empty on other ranks."""
        if fabric.is_gateway:
            self.low, self.high = interval(vector.size, fabric.lane.layout.rail, len(fabric.gateways))
        self._owned = self._plan([owned for owned, _ in layouts])
        self._held = self._plan([[*owned, *copied] for owned, copied in layouts])

    def _plan(self, layouts: Sequence[Sequence[FlatRun]]) -> list[_ExchangePlan]:
        """Compute which parameter ranges this rank exchanges with each rank of its cluster, round by round.

        The plan is used to gather sharded parameters onto the gateways and to scatter them back. `layouts[i]` lists the
        ranges of the flattened parameters that local rank i holds.
        """
        rails = {gateway: rail for rail, gateway in enumerate(self.fabric.gateways)}
        local_runs = layouts[self.fabric.local_rank]
        local = [
            _slices(local_runs, *interval(self.vector.size, rails[rank], len(rails))) if rank in rails else []
            for rank in range(len(layouts))
        ]
        remote = [_slices(layout, self.low, self.high) for layout in layouts]
        rounds = ([slices or [] for slices in row] for row in zip_longest(*map(_rounds, local + remote)))
        return [_ExchangePlan(row[: len(local)], row[len(local) :]) for row in rounds]

    @property
    def size(self) -> int:
        """Number of elements in this gateway's slice of the flattened parameters; 0 on other ranks."""
        return self.high - self.low

    def pieces(self) -> Iterator[tuple[str, int, int, int]]:
        """Yield the parts of parameters that lie in this gateway's slice of the flattened parameters.

        Each is (parameter name, offset in the parameter, number of elements, offset in the slice).
        """
        for name, start in self.vector.starts.items():
            first, last = max(start, self.low), min(start + self.vector.sizes[name], self.high)
            if first < last:
                yield name, first - start, last - first, first - self.low

    @torch.no_grad()
    def collect(self, flats: Sequence[torch.Tensor], *, out: torch.Tensor | None = None) -> torch.Tensor:
        """Gather the sharded parameters or gradients onto the cluster's gateways.

        The tensors are treated as one concatenated vector, which is divided among the gateways. Each gateway returns
        its slice as a CPU tensor, which is new unless `out` is given. Other ranks return an empty tensor.

        `flats` are 1-D buffers with this rank's part of the parameters or gradients. They may be on any device.
        """
        buffer = torch.empty(self.size, dtype=self.dtype) if out is None else out
        for direct, plan in self._split_direct(self._owned, flats):
            for piece in direct:
                piece.on_gateway(buffer).copy_(piece.on_rank(flats))
            sent = [HostCopy.of(_cat(flats, slices, self.dtype)) for slices in plan.local]
            expected = [torch.empty(_length(slices), dtype=self.dtype) for slices in plan.remote]
            arrived = self._exchange([copy.wait() for copy in sent], expected)
            for piece, data in _message_parts(plan.remote, arrived):
                piece.on_gateway(buffer).copy_(data)
        return buffer

    @torch.no_grad()
    def distribute(self, interval: torch.Tensor, flats: Sequence[torch.Tensor]) -> None:
        """Scatter `interval`, each gateway's slice of the flattened parameters, into the ranks' buffers, `flats`.

        Ranks that hold a duplicate of a parameter, such as a tied embedding, receive it too.
        """
        device = next((flat.device for flat in flats), interval.device)

        def empty(slices: list[_Slice]) -> torch.Tensor:
            return host_empty((_length(slices),), self.dtype, device)

        for direct, plan in self._split_direct(self._held, flats):
            for piece in direct:
                piece.on_rank(flats).copy_(piece.on_gateway(interval).to(self.dtype))
            sent = [empty(slices) for slices in plan.remote]
            for piece, data in _message_parts(plan.remote, sent):
                data.copy_(piece.on_gateway(interval))
            arrived = self._exchange(sent, [empty(slices) for slices in plan.local])
            for piece, data in _message_parts(plan.local, arrived):
                piece.on_rank(flats).copy_(data, non_blocking=True)

    def _split_direct(
        self, plans: list[_ExchangePlan], flats: Sequence[torch.Tensor]
    ) -> Iterator[tuple[list[_Slice], _ExchangePlan]]:
        """Yield each round as (ranges that need no staging buffer, plan of the remaining ranges).

        A gateway copies its own ranges directly if its buffers, `flats`, are in host memory.
        """
        rank, on_host = self.fabric.local_rank, all(flat.device.type == "cpu" for flat in flats)
        for plan in plans:
            direct: list[_Slice] = []
            local, remote = list(plan.local), list(plan.remote)
            if on_host:
                direct, local[rank], remote[rank] = local[rank], [], []
            yield direct, _ExchangePlan(local, remote)

    def _exchange(self, send: list[torch.Tensor], arrived: list[torch.Tensor]) -> list[torch.Tensor]:
        """Run an all-to-all among the ranks of this cluster, and return `arrived`.

        `send[i]` goes to local rank i, and `arrived[i]` receives the data from that rank. The tensor that this rank
        sends to itself is placed in `arrived` without a copy.
        """
        works = []
        for peer, data in enumerate(arrived):
            if peer == self.fabric.local_rank:
                arrived[peer] = send[peer]
            elif data.numel():
                works.append(dist.irecv(data, src=peer, group=self.fabric.control))
        for peer, data in enumerate(send):
            if peer != self.fabric.local_rank and data.numel():
                works.append(dist.isend(data, dst=peer, group=self.fabric.control))
        with self.fabric.clock.waiting(local=True):
            for work in works:
                assert work is not None
                work.wait()
        return arrived


def _cat(flats: Sequence[torch.Tensor], slices: list[_Slice], dtype: torch.dtype) -> torch.Tensor:
    if not slices:
        return torch.empty(0, dtype=dtype)
    return torch.cat([piece.on_rank(flats) for piece in slices])


def _message_parts(
    ranges: list[list[_Slice]], messages: list[torch.Tensor]
) -> Iterator[tuple[_Slice, torch.Tensor]]:
    """Pair each range with a view of its data. `messages[i]` is the concatenation of `ranges[i]`."""
    for slices, message in zip(ranges, messages, strict=True):
        if slices:
            yield from zip(slices, message.split([piece.size for piece in slices]), strict=True)


def _length(slices: list[_Slice]) -> int:
    return sum(piece.size for piece in slices)


def _check_cover(runs: list[FlatRun], total: int) -> None:
    end = 0
    for run in sorted(runs, key=lambda run: run.start):
        if run.start != end:
            raise ValueError(
                f"the ranks' shards overlap or leave a gap at element {min(run.start, end)} of the flattened "
                "parameters; exactly one rank must hold each element"
            )
        end += run.size
    if end != total:
        raise ValueError(
            f"the ranks' shards hold {end} of {total} elements; they must cover all of the flattened parameters"
        )
