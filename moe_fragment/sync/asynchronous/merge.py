"""Combines the pseudo-gradients of an asynchronous outer step: weighted means and radial-directional averaging (RDA).

The contributions are fp32 vectors in host memory. They are processed in chunks on a device, and the result overwrites
the first of them.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence

import torch

from moe_fragment.codecs.chunks import chunk_buffer, chunks
from moe_fragment.sync.norms import SquareNorms
from moe_fragment.sync.sharded.device import staged
from moe_fragment.sync.sharded.vector import chunk_spans

CPU = torch.device("cpu")


def average(
    contributions: Sequence[torch.Tensor],
    weights: Sequence[float],
    spans: Sequence[slice] | None = None,
    *,
    device: torch.device = CPU,
) -> torch.Tensor:
    """Write the weighted mean to the first contribution, and return it. `spans` limits this to parts of the vectors."""
    for span in _chunk_spans([slice(0, len(contributions[0]))] if spans is None else spans):
        with staged(contributions[0][span], device) as out:
            others = [other[span].to(device) for other in contributions[1:]]
            _mean_of_quotients([out, *others], [1.0] * len(weights), weights)
    return contributions[0]


def radial_directional_average(
    contributions: Sequence[torch.Tensor],
    weights: Sequence[float],
    tensors: Sequence[Sequence[slice]] | None = None,
    *,
    device: torch.device = CPU,
    total: Callable[[torch.Tensor], torch.Tensor] = lambda values: values,
) -> torch.Tensor:
    """Write each tensor's mean norm times its mean direction to the first contribution, and return it.

    The result is `(sum w |v| / sum w) * phi(sum w phi(v) / sum w)` with `phi(x) = x / |x|` and `phi(0) = 0` (Decoupled
    DiLoCo, arXiv 2604.21428). A plain average of vectors that point in different directions shrinks as clusters are
    added; this one keeps their length.

    Args:
        tensors: for each tensor, its spans in this rank's vectors. By default, a whole vector is one tensor.
        total: sums a tensor over the ranks that hold the other parts of the tensors.
    """
    out = contributions[0]
    parts = [*map(_chunk_spans, [[slice(0, len(out))]] if tensors is None else tensors)]
    spans = [(index, span) for index, part in enumerate(parts) for span in part]

    def lengths(norms: SquareNorms) -> list[float]:
        return [*map(math.sqrt, total(torch.tensor(norms.totals(), dtype=torch.float64)).tolist())]

    before = []
    for contribution in contributions:
        norms = SquareNorms(len(parts), device)
        for index, span in spans:
            norms.add(index, contribution[span].to(device))
        before.append(lengths(norms))
    norms = SquareNorms(len(parts), device)
    for index, span in spans:
        with staged(out[span], device) as direction:
            others = [other[span].to(device) for other in contributions[1:]]
            _mean_of_quotients([direction, *others], [own[index] or 1.0 for own in before], weights)
            norms.add(index, direction)
    after = lengths(norms)
    for index, span in spans:
        length = sum(weight * own[index] for weight, own in zip(weights, before, strict=True)) / sum(weights)
        with staged(out[span], device) as direction:
            direction.div_(after[index] or 1.0).mul_(length)
    return out


def _chunk_spans(spans: Sequence[slice]) -> Iterator[slice]:
    return (part for span in spans for part in chunk_spans(span))


def _mean_of_quotients(
    vectors: Sequence[torch.Tensor], divisors: Sequence[float], weights: Sequence[float]
) -> None:
    """Overwrite the first vector with the weighted mean of each vector divided by its divisor."""
    totals = chunk_buffer(vectors[0])
    terms = chunk_buffer(vectors[0])
    for span, chunk in chunks(vectors[0]):
        total = totals[: len(chunk)].zero_()
        term = terms[: len(chunk)]
        for vector, divisor, weight in zip(vectors, divisors, weights, strict=True):
            quotient = vector[span] if divisor == 1 else torch.div(vector[span], divisor, out=term)
            total.add_(torch.mul(quotient, weight / sum(weights), out=term))
        chunk.copy_(total)
