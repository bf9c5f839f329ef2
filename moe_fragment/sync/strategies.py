"""Builds the `SyncStrategy` that the settings select."""

from __future__ import annotations

from moe_fragment.fabric import Fabric
from moe_fragment.schema import ConfigError
from moe_fragment.settings.strategies import SyncKind
from moe_fragment.settings.sync import SyncConfig
from moe_fragment.sync.allreduce.strategy import AllReduceStrategy
from moe_fragment.sync.asynchronous.strategy import AsyncStrategy
from moe_fragment.sync.local_steps.gossip import GossipStrategy
from moe_fragment.sync.local_steps.overlapped import OverlappedStrategy
from moe_fragment.sync.local_steps.strategy import DiLoCoStrategy, LocalStepsStrategy
from moe_fragment.sync.outer_optimizer import OuterOptimizer
from moe_fragment.sync.protocol import SyncStrategy
from moe_fragment.sync.replicas import ReplicaLayout, replica_groups
from moe_fragment.sync.sharded_state import ModelHost


def build_sync_strategy(
    config: SyncConfig,
    engine: ModelHost,
    fabric: Fabric,
    *,
    exchanges_tokens: bool,
    outer_optimizer: OuterOptimizer | None = None,
) -> SyncStrategy:
    """Build the strategy that `config` selects. Collective over the cluster.

    Args:
        exchanges_tokens: whether training uses the experts of other clusters, so that no cluster can step alone.
        outer_optimizer: replaces the optimizer that `sync.outer` describes.

    Raises:
        ConfigError: the strategy does not support this model's placement or number of fragments.
    """
    shards = engine.sharded_state(fabric.cluster_gather, equal_copies=config.is_gradient)
    layout = ReplicaLayout(fabric, shards, replica_groups(fabric, shards))
    if config.kind is SyncKind.GRADIENTS:
        return AllReduceStrategy(config, layout)
    try:
        return _local_steps_class(config)(config, layout, outer_optimizer, lockstep=exchanges_tokens)
    except ConfigError:
        raise
    except ValueError as error:
        raise ConfigError(f"sync: {error}") from None


def _local_steps_class(config: SyncConfig) -> type[LocalStepsStrategy]:
    if config.kind is SyncKind.GOSSIP:
        return GossipStrategy
    if config.kind is SyncKind.ASYNCHRONOUS:
        return AsyncStrategy
    return OverlappedStrategy if config.traits.overlaps_interval else DiLoCoStrategy
