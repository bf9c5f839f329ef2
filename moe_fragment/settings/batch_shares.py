"""Divides the global batch among the clusters."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from moe_fragment.schema import FieldError
from moe_fragment.settings.train import TrainConfig
from moe_fragment.topology import Topology


def split_batch(total: int, weights: Sequence[float]) -> tuple[int, ...]:
    """Split `total` sequences in proportion to `weights` by the largest remainder method."""
    exact = [total * weight / sum(weights) for weight in weights]
    counts = [int(part) for part in exact]
    order = sorted(range(len(weights)), key=lambda index: counts[index] - exact[index])
    for index in order[: total - sum(counts)]:
        counts[index] += 1
    return tuple(counts)


def cluster_batches(
    train: TrainConfig, topology: Topology, reading: Collection[int] | None
) -> tuple[int, ...]:
    """Return each cluster's sequences per step. See `FleetConfig.batches`."""
    weights = _weights(train, topology)
    if reading is None:
        return split_batch(train.global_batch_size, weights)
    remaining = [weight if cluster in reading else 0.0 for cluster, weight in enumerate(weights)]
    if train.keep_global_batch_size and any(remaining):
        return split_batch(train.global_batch_size, remaining)
    counts = split_batch(train.global_batch_size, weights)
    return tuple(count if cluster in reading else 0 for cluster, count in enumerate(counts))


def _weights(train: TrainConfig, topology: Topology) -> list[float]:
    shares = train.shares
    if not isinstance(shares, dict):
        return [float(size) for size in topology.sizes]
    missing = [name for name in topology.names if name not in shares]
    if missing:
        raise FieldError(
            f"train.shares.{missing[0]}", "required, but not given; list every cluster's share of the batch"
        )
    weights = [shares[name] for name in topology.names]
    if not any(weights):
        raise FieldError("train.shares", f"expected at least one share above 0, got {weights}")
    return weights
