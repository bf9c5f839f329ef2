"""Averages the updates of several clusters: weighted means and radial-directional averaging (RDA).

Sums run in fp32 in ascending cluster order, so that all clusters compute bitwise identical results.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Literal

import torch

from moe_fragment.codecs import Codec

DivideBy = Literal["clusters", "contributors"]


def decoded_mean(
    codec: Codec,
    payloads: Mapping[int, torch.Tensor],
    weights: Mapping[int, float],
    size: int,
    divide_by: DivideBy = "clusters",
) -> torch.Tensor:
    """Decode each cluster's payload and return the weighted mean, fp32 [size].

    For sparse payloads, `divide_by="clusters"` treats unsent elements as zero (SparseLoCo, arXiv 2508.15706, eq. 3).
    `"contributors"` averages each element over the clusters that sent it, making it up to C times larger with C
    clusters (as in the code of DeMo and templar). Only the ratios of `weights` matter. Elements that no cluster sent
    are zero.
    """
    total = torch.zeros(size, dtype=torch.float32)
    counts = torch.zeros(size, dtype=torch.float32) if codec.sparse and divide_by == "contributors" else None
    total_weight = sum(weights[cluster] for cluster in payloads)
    for cluster in sorted(payloads):
        if weights[cluster]:
            codec.add(payloads[cluster], total, weight=weights[cluster] / total_weight, counts=counts)
    if counts is None:
        return total
    return torch.where(counts > 0, total / counts.clamp(min=torch.finfo(torch.float32).tiny), total)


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
