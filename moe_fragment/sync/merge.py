"""Averages the updates of several clusters: weighted means and radial-directional averaging (RDA).

Sums run in fp32 in ascending cluster order, so that all clusters compute bitwise identical results.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Literal

import torch

from moe_fragment.codecs import Codec
from moe_fragment.codecs.chunks import chunks
from moe_fragment.sync.error_feedback import EncodedUpdate

DivideBy = Literal["clusters", "contributors"]
_Terms = Sequence[tuple[torch.Tensor | EncodedUpdate, float]]
"""The compressed updates to add up, each with its weight."""


def decoded_mean(
    codec: Codec,
    payloads: Mapping[int, torch.Tensor | EncodedUpdate],
    weights: Mapping[int, float],
    size: int,
    divide_by: DivideBy = "clusters",
    *,
    out: torch.Tensor | None = None,
) -> torch.Tensor:
    """Decode each cluster's payload and return the weighted mean, fp32 [size].

    For sparse payloads, `divide_by="clusters"` treats unsent elements as zero (SparseLoCo, arXiv 2508.15706, eq. 3).
    `"contributors"` averages each element over the clusters that sent it, making it up to C times larger with C
    clusters (as in the code of DeMo and templar). Only the ratios of `weights` matter. Elements that no cluster sent
    are zero.

    A payload that is already decoded can be passed as its `EncodedUpdate`. The result is written to `out` if given,
    which may be the tensor that holds that update's values.

    Raises:
        ValueError: a payload is corrupt. The contents of `out` are then undefined.
    """
    out = torch.empty(size, dtype=torch.float32) if out is None else out
    total_weight = sum(weights[cluster] for cluster in payloads)
    terms = [
        (payloads[cluster], weights[cluster] / total_weight)
        for cluster in sorted(payloads)
        if weights[cluster]
    ]
    if not terms:
        out.zero_()
    elif codec.sparse:
        _sum_sparse(codec, terms, out, divide_by)
    else:
        _sum_dense(codec, terms, out)
    return out


def _sum_dense(codec: Codec, terms: _Terms, out: torch.Tensor) -> None:
    step = codec.values.chunk_size(len(out), out.device)
    sources = [
        chunks(term.values, step) if isinstance(term, EncodedUpdate) else codec.decode_chunks(term, len(out))
        for term, _ in terms
    ]
    zero, partial = out.new_zeros(()), out.new_empty(step)
    for _, chunk in chunks(out, step):
        total = zero
        for source, (_, share) in zip(sources, terms, strict=True):
            # Only the last addition may write to `out`, which can hold one of the terms.
            target = chunk if source is sources[-1] else partial[: len(chunk)]
            total = torch.add(total, next(source)[1], alpha=share, out=target)


def _sum_sparse(codec: Codec, terms: _Terms, out: torch.Tensor, divide_by: DivideBy) -> None:
    out.zero_()
    counts = torch.zeros_like(out) if divide_by == "contributors" else None
    for term, share in terms:
        if isinstance(term, EncodedUpdate):
            assert term.indices is not None
            indices, values = term.indices, term.values
        else:
            indices, values = codec.decode_sparse(term, len(out))
        out.index_add_(0, indices, values, alpha=share)
        if counts is not None:
            counts.index_add_(0, indices, torch.full_like(values, share))
    if counts is not None:
        out.div_(counts.clamp_(min=torch.finfo(torch.float32).tiny))


def average(contributions: Sequence[torch.Tensor], weights: Sequence[float]) -> torch.Tensor:
    """Return the weighted mean of tensors of the same shape."""
    total_weight = sum(weights)
    total = torch.zeros_like(contributions[0], dtype=torch.float32)
    for contribution, weight in zip(contributions, weights, strict=True):
        total += (weight / total_weight) * contribution
    return total


def radial_directional_average(
    contributions: Sequence[torch.Tensor], weights: Sequence[float]
) -> torch.Tensor:
    """Return the mean norm times the mean direction of the tensors (Decoupled DiLoCo, arXiv 2604.21428).

    The result is `(sum w |v| / sum w) * phi(sum w phi(v) / sum w)` with `phi(x) = x / |x|` and `phi(0) = 0`. A plain
    average of vectors that point in different directions shrinks as clusters are added; this one keeps their length.
    """
    lengths = [float(contribution.double().norm()) for contribution in contributions]
    direction = average([_unit(contribution) for contribution in contributions], weights)
    length = sum(weight * norm for weight, norm in zip(weights, lengths, strict=True)) / sum(weights)
    return length * _unit(direction)


def _unit(tensor: torch.Tensor) -> torch.Tensor:
    norm = float(tensor.double().norm())
    return tensor / norm if norm else torch.zeros_like(tensor)
