"""Lets an evaluation measure the weights that an export writes.

Under DiLoCo, these are the global weights of the last outer step, from which each cluster's own weights have moved on.
With several fragments, an overlap or a mix, the two are never equal before the end of the run.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import torch

from moe_fragment.fabric import FleetError
from moe_fragment.runtime.context import RunContext
from moe_fragment.sync.diloco_state import DiLoCoFragment
from moe_fragment.sync.protocol import SyncStrategy
from moe_fragment.sync.strategies import DiLoCoStrategy


class GlobalWeights:
    """Loads DiLoCo's global weights into the model for a while. Methods are collective over the cluster unless noted.

    Meanwhile, each rank keeps its shard of the local weights in host memory, at 4 bytes per synchronized parameter.
    """

    def __init__(self, context: RunContext, sync: SyncStrategy) -> None:
        self._config = context.config.sync
        self._fabric = context.fabric
        self._sync = sync
        self._shards = sync.layout.shards
        groups = sync.syncs if isinstance(sync, DiLoCoStrategy) else []
        self._fragments = [fragment for group in groups for fragment in group.fragments]
        self._local: list[tuple[DiLoCoFragment, torch.Tensor]] = []

    @contextmanager
    def loaded(self) -> Iterator[None]:
        """Give the model the global weights inside the block, and the same local weights as before afterwards."""
        # A cluster that is catching up has only a part of the global weights, and evaluates nothing.
        if (
            self._local
            or not self._has_local_progress
            or self._fabric.cluster not in self._fabric.contributing
        ):
            yield
            return
        self._load()
        try:
            yield
        except (
            FleetError
        ):  # any other error may be this rank's alone, which must not wait for the other ranks
            self._unload()
            raise
        self._unload()

    @contextmanager
    def suspended(self) -> Iterator[None]:
        """Give the model its local weights inside the block, as a checkpoint needs them."""
        if not self._local:
            yield
            return
        self._unload()
        yield
        self._load()

    def describe_mismatch(self) -> str:
        """Say how the model differs from an export of this step, or return an empty string. Not collective."""
        if self._config.is_asynchronous and not self._sync.ended:
            return "asynchronous clusters evaluate their own weights, and an export writes the global ones"
        if self._config.is_pairwise and len(self._fabric.contributing) > 1:
            return "each cluster evaluated its own weights, and an export writes their mean"
        if self._has_local_progress and not self._local:
            return (
                "the script evaluated each cluster's own weights outside Callback.evaluate, and an export writes the "
                "global ones"
            )
        return ""

    @property
    def _has_local_progress(self) -> bool:
        if not self._fragments or self._sync.ended:
            return False
        if self._config.mix or self._config.overlap or self._sync.in_flight:
            return True
        return any(each.tokens for each in self._fragments)

    def _load(self) -> None:
        masters = self._shards.masters()
        self._local = [(each, each.vector.collect(masters, pinned=False)) for each in self._fragments]
        for fragment in self._fragments:
            fragment.vector.distribute(fragment.outer, masters)
        self._shards.publish_masters()

    def _unload(self) -> None:
        if not self._local:  # a save has failed while the global weights were suspended
            return
        masters = self._shards.masters()
        for fragment, weights in self._local:
            fragment.vector.distribute(weights, masters)
        self._local = []
        self._shards.publish_masters()
