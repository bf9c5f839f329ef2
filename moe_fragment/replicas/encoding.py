"""Encodes and installs snapshots in batches, so that kernels and waits do not grow with the number of experts.

Shape suffixes: N parameters of the same shape and format, V values per parameter.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain

import torch

from moe_fragment.codecs.chunks import chunk_size
from moe_fragment.codecs.weight_quantization import quantize_rows
from moe_fragment.experts.replicas import ReplicaSpec
from moe_fragment.replicas.transport import Snapshot
from moe_fragment.sync.batched_copies import concatenate, to_host
from moe_fragment.sync.magnitude import MAX_MAGNITUDE

_STACK_BYTES = 1 << 24
"""The most bytes of snapshots that are copied to the device and decoded together, unless one snapshot is larger."""


def encode_finite(
    pieces: Mapping[str, Sequence[torch.Tensor]], specs: Mapping[str, ReplicaSpec]
) -> dict[str, torch.Tensor]:
    """Return the result of `ReplicaSpec.encode` for each expert parameter, as a new CPU tensor.

    A parameter that is not finite or impossibly large is left out, because a faulty cluster must not spread it.

    Args:
        pieces: the consecutive 1-D pieces of each parameter, by `<parameter>#<expert>`. The first is on the device that
            encodes the parameter, and the rest may be on the host.
        specs: the format of each stacked parameter, by name.
    """
    batches = list(_batches(pieces, specs))
    results = (_encode(spec, [piece for name in names for piece in pieces[name]]) for spec, names in batches)
    on_host = to_host(chain.from_iterable(results))
    encoded = {}
    for _, names in batches:
        is_finite_N = (next(on_host).abs() < MAX_MAGNITUDE).tolist()
        payloads = next(on_host)
        for name, is_finite, payload in zip(names, is_finite_N, payloads, strict=True):
            if is_finite:
                encoded[name] = payload.clone()  # A queued view would keep its whole batch in memory.
    return {name: encoded[name] for name in pieces if name in encoded}


def stack_snapshots(snapshots: Iterable[Snapshot]) -> Iterator[tuple[dict[str, int], torch.Tensor]]:
    """Yield the arguments of `ReplicaStore.write_many`. Of several snapshots with one name, only the last counts."""
    latest = {snapshot.name: snapshot for snapshot in snapshots}
    groups = defaultdict(list)
    for name, snapshot in latest.items():
        # A relayed replica arrives as it is stored, which may differ from the format in which its owner sends it.
        groups[name.partition("#")[0], snapshot.data.dtype].append(snapshot)
    for group in groups.values():
        count = max(1, _STACK_BYTES // group[0].data.nbytes)
        for start in range(0, len(group), count):
            batch = group[start : start + count]
            yield (
                {item.name: item.step for item in batch},
                torch.stack([item.data.flatten() for item in batch]),
            )


def _batches(
    pieces: Mapping[str, Sequence[torch.Tensor]], specs: Mapping[str, ReplicaSpec]
) -> Iterator[tuple[ReplicaSpec, list[str]]]:
    """Yield groups of parameters that have the same format, and that fit in one chunk if there are several."""
    groups = defaultdict(list)
    for name, parts in pieces.items():
        groups[specs[name.partition("#")[0]], parts[0].device].append(name)
    for (spec, device), names in groups.items():
        size = spec.shape.numel()
        count = max(1, chunk_size(len(names) * size, device) // size)
        for start in range(0, len(names), count):
            yield spec, names[start : start + count]


def _encode(spec: ReplicaSpec, pieces: Sequence[torch.Tensor]) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the sum and the payload of each parameter that `pieces` make up."""
    values_NV = concatenate(pieces, pieces[0].device).view(-1, spec.shape.numel())
    payloads = values_NV.to(spec.dtype) if spec.wire is None else quantize_rows(values_NV, spec.wire)
    return values_NV.sum(1), payloads
