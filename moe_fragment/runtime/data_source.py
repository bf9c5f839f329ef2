"""Divides a script's `DataLoader` among the ranks of the fleet."""

from __future__ import annotations

from contextlib import ExitStack
from typing import Any

from torch.utils.data import DataLoader

from moe_fragment.data.loader import SeekableLoader
from moe_fragment.data.pipeline_source import PipelineSource
from moe_fragment.runtime.step import BatchSource
from moe_fragment.schema import ConfigError
from moe_fragment.settings.fleet import FleetConfig


def data_parallel_sizes(config: FleetConfig) -> list[int]:
    """Return the number of different micro-batches that each cluster computes side by side."""
    return [
        cluster.size // (config.stages_of(cluster.name) * config.tensor_parallel_size(cluster.name))
        for cluster in config.fleet().clusters
    ]


def default_batch_size(config: FleetConfig, data: object, accumulation: int) -> int:
    """Return the global batch size at which the micro-batches have the `batch_size` of `data`."""
    sizes = data_parallel_sizes(config)
    micro_batch_size = getattr(data, "batch_size", None) or 1
    return micro_batch_size * accumulation * (sum(sizes) if config.mode.splits_batch else min(sizes))


def open_loader(
    loader: DataLoader[Any],
    config: FleetConfig,
    cluster: int,
    cleanup: ExitStack,
    *,
    shard: bool,
    seed: int | None,
) -> BatchSource:
    """Return the source of one cluster's batches. `cleanup` stops its worker processes."""
    topology = config.fleet()
    shares = config.batches(topology)
    splits_batch = config.mode.splits_batch
    if not splits_batch and not shard:
        raise ConfigError(
            "FleetManager.prepare: every cluster of a cross-cluster pipeline reads all data; give all clusters the "
            "same DataLoader, and remove shard_data=False"
        )
    if splits_batch and 0 in shares:
        raise ConfigError(
            f"cluster {topology.names[shares.index(0)]} would read 0 samples per step from the DataLoader; "
            "raise global_batch_size, or that cluster's share in train.shares"
        )
    seed = config.train.seed if seed is None else seed
    source = SeekableLoader(loader, shares=shares, cluster=cluster, seed=seed, shard=shard and splits_batch)
    cleanup.callback(source.close)
    return source if splits_batch else PipelineSource(source, data_parallel_sizes(config))
