"""Cross-cluster collectives on flat vectors: all-reduce, all-gather, butterfly all-reduce and gossip averaging.

Only the clusters in the `among` argument exchange data. The other gateways of the rail must make the same call, because
all gateways number their communication rounds and the numbers must match.

Sums are bit-identical on all participants. A failed transfer raises `ExchangeError`, which `Fabric.collective` turns
into a failed step.

Cost per cluster, for n participants and a vector of S bytes:

| collective | bytes sent | one-way latencies |
|---|---|---|
| all-reduce (reduce-scatter, all-gather) | 2 (n - 1) / n S | 2 |
| all-gather | (n - 1) S | 1 |
| butterfly, n = 2^m | m S | m |
| butterfly, other n | at most (1 + floor(log2 n)) S | 2 + floor(log2 n) |
| one round of gossip averaging | S | 1 |
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from itertools import pairwise

import torch

from moe_fragment.codecs.chunks import chunks
from moe_fragment.codecs.staging import allocate_bytes
from moe_fragment.fabric.rails import Rail

Among = Sequence[int]
"""The indices of the clusters that participate in a collective, in ascending order."""
Allocator = Callable[[int], torch.Tensor]
"""Returns an uninitialized uint8 CPU tensor of the given size. It may return the same memory in every call."""


def all_reduce(
    rail: Rail,
    cluster: int,
    clusters: int,
    vector: torch.Tensor,
    channel: str,
    among: Among,
    allocate: Allocator = allocate_bytes,
) -> None:
    """Sum a contiguous 1-D CPU vector in place across the clusters in `among`.

    This runs a reduce-scatter and then an all-gather. Values are added in order of cluster index. `allocate` provides
    the memory for the messages of the reduce-scatter. Those of the all-gather are received into `vector`.
    """
    if cluster not in among:
        _skip_exchanges(rail, clusters, channel, 2)
        return
    bounds = [vector.numel() * index // len(among) for index in range(len(among) + 1)]
    pieces = dict(zip(among, (vector[low:high] for low, high in pairwise(bounds)), strict=True))
    shard = pieces[cluster]
    pieces_C = [as_bytes(pieces.get(peer, vector[:0])) for peer in range(clusters)]
    received = rail.exchange(
        "trunk",
        pieces_C,
        channel,
        [shard.nbytes] * clusters,
        to=among,
        source=among,
        buffers=split_buffer(allocate, {peer: shard.nbytes for peer in among if peer != cluster}),
    )
    _add_in_order(shard, [shard if peer == cluster else received[peer].view(shard.dtype) for peer in among])
    del received  # frees the memory, unless it is reused
    received = rail.exchange(
        "trunk",
        [pieces_C[cluster]] * clusters,
        channel,
        [len(piece) for piece in pieces_C],
        to=among,
        source=among,
        buffers=dict(enumerate(pieces_C)),
    )
    for peer in among:
        if peer != cluster and received[peer].data_ptr() != pieces_C[peer].data_ptr():
            pieces_C[peer].copy_(received[peer])


def _add_in_order(out: torch.Tensor, terms: Sequence[torch.Tensor]) -> None:
    """Write the sum of the vectors `terms` to `out`, which is one of them. The first term may be overwritten."""
    for span, chunk in chunks(out):
        total = terms[0][span]
        for term in terms[1:]:
            total = torch.add(total, term[span], out=chunk if term is out else total)


def split_buffer(allocate: Allocator, sizes: Mapping[int, int]) -> dict[int, torch.Tensor]:
    """Divide one allocation into a buffer for each cluster in `sizes`, with that many bytes."""
    return dict(zip(sizes, allocate(sum(sizes.values())).split([*sizes.values()]), strict=True))


def all_gather(
    rail: Rail,
    cluster: int,
    clusters: int,
    payload: torch.Tensor,
    channel: str,
    among: Among,
    allocate: Allocator | None = None,
) -> list[torch.Tensor]:
    """Gather a 1-D uint8 tensor from each cluster in `among`.

    The tensors may differ in size. The returned list is indexed by cluster, with empty tensors for the clusters that
    are not in `among`. `allocate` provides the memory for those that are no larger than `payload`.
    """
    if cluster not in among:
        return _skip_exchanges(rail, clusters, channel, 1)
    sizes = {peer: len(payload) for peer in among if peer != cluster}
    buffers = None if allocate is None else split_buffer(allocate, sizes)
    received = rail.exchange("trunk", [payload] * clusters, channel, to=among, source=among, buffers=buffers)
    received[cluster] = payload
    return received


def butterfly(
    rail: Rail, cluster: int, clusters: int, vector: torch.Tensor, channel: str, among: Among
) -> None:
    """Sum `vector` in place across the clusters in `among`, with a butterfly (recursive doubling) all-reduce.

    Round j pairs the clusters whose indices in `among` differ only in bit j. This needs a cluster count that is a power
    of two. Each extra cluster sends its vector to a partner first, and receives the sum at the end (Rabenseifner and
    Traff, 2004).
    """
    count = len(among)
    power = 1 << (count.bit_length() - 1)
    position = among.index(cluster) if cluster in among else None
    folds = power < count
    if folds:
        _fold(rail, clusters, vector, channel, among, position, power, back=False)
    for bit in range(power.bit_length() - 1):
        if position is None or position >= power:
            _skip_exchanges(rail, clusters, channel, 1)
            continue
        partner = among[position ^ (1 << bit)]
        vector += _swap(rail, clusters, vector, channel, to=partner, source=partner)
    if folds:
        _fold(rail, clusters, vector, channel, among, position, power, back=True)


def mixing_round(
    rail: Rail, cluster: int, clusters: int, vector: torch.Tensor, channel: str, among: Among, number: int
) -> None:
    """Run one round of gossip averaging: average `vector` in place with another cluster's vector.

    The clusters in `among` form a ring. Each sends to the cluster d positions ahead and receives from the cluster d
    positions behind. The distance d cycles through 1, 2, 4, ... as the round `number` increases.

    Every round preserves the mean over clusters. With 2^m clusters, all hold the exact mean after m consecutive rounds.
    This is the one-peer exponential graph of Ying et al. (arXiv 2110.13363).
    """
    count = len(among)
    if cluster not in among or count == 1:
        _skip_exchanges(rail, clusters, channel, 1)
        return
    position = among.index(cluster)
    step = 1 << (number % (count - 1).bit_length())
    to, source = among[(position + step) % count], among[(position - step) % count]
    vector.add_(_swap(rail, clusters, vector, channel, to=to, source=source)).mul_(0.5)


def send_recv(
    rail: Rail, cluster: int, clusters: int, vector: torch.Tensor, channel: str, source: int, target: int
) -> None:
    """Copy `vector` from cluster `source` to cluster `target` in place. Only these two clusters call this."""
    if cluster == source:
        _swap(rail, clusters, vector, channel, to=target, source=None)
    else:
        vector.copy_(_swap(rail, clusters, vector, channel, to=None, source=source))


def _swap(
    rail: Rail, clusters: int, vector: torch.Tensor, channel: str, *, to: int | None, source: int | None
) -> torch.Tensor:
    """Send `vector` to cluster `to`, and return a vector of the same size received from cluster `source`.

    If `to` is None, nothing is sent. If `source` is None, the result is empty.
    """
    size = vector.numel() * vector.element_size()
    received = rail.exchange(
        "trunk",
        [as_bytes(vector)] * clusters,
        channel,
        [size] * clusters,
        to=() if to is None else (to,),
        source=() if source is None else (source,),
    )
    return from_bytes(received[source], vector.dtype) if source is not None else vector[:0]


def _fold(
    rail: Rail,
    clusters: int,
    vector: torch.Tensor,
    channel: str,
    among: Among,
    position: int | None,
    power: int,
    *,
    back: bool,
) -> None:
    """Handle the extra clusters of a butterfly all-reduce whose cluster count is not a power of two.

    Only the first `power` clusters of `among` run the butterfly. Beforehand (`back=False`), the vector of each extra
    cluster `among[power + i]` is added to the vector of `among[i]`. Afterwards (`back=True`), `among[i]` sends the
    final sum back. `position` is this cluster's index in `among`, or None if it does not participate.
    """
    extra = len(among) - power
    if position is None or extra <= position < power:
        _skip_exchanges(rail, clusters, channel, 1)
        return
    outside = position >= power
    partner = among[position - power if outside else position + power]
    sends = outside != back
    received = _swap(
        rail, clusters, vector, channel, to=partner if sends else None, source=None if sends else partner
    )
    if sends:
        return
    if back:
        vector.copy_(received)
    else:
        vector += received


def _skip_exchanges(rail: Rail, clusters: int, channel: str, exchanges: int) -> list[torch.Tensor]:
    """Sit out `exchanges` communication rounds of a collective, without sending or receiving data.

    Gateways number their rounds, and the numbers must match across the rail. A cluster must therefore also count the
    rounds in which it takes no part.
    """
    empty = [torch.empty(0, dtype=torch.uint8)] * clusters
    for _ in range(exchanges):
        empty = rail.exchange("trunk", empty, channel, to=(), source=())
    return empty


def as_bytes(tensor: torch.Tensor) -> torch.Tensor:
    """View a tensor as flat uint8, copying it only if it is not contiguous."""
    return tensor.contiguous().view(-1).view(torch.uint8)


def from_bytes(data: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
    """View flat uint8 data as `dtype`, copying it only if it is misaligned."""
    if data.storage_offset() % dtype.itemsize:
        data = data.clone()
    return data.view(dtype)
