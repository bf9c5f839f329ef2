"""Lets an evaluation measure the weights that an export writes.

Under DiLoCo, these are the global weights of the last outer step, from which each cluster's own weights have moved on.
With several fragments, an overlap or a mix, the two are never equal before the end of the run.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from moe_fragment.fabric import FleetError
from moe_fragment.sync.protocol import SyncStrategy


@contextmanager
def global_weights(sync: SyncStrategy) -> Iterator[None]:
    """Give the model the global weights inside the block. Collective over the cluster."""
    if not sync.load_global_weights():
        yield
        return
    try:
        yield
    except FleetError:  # any other error may be this rank's alone, which must not wait for the other ranks
        sync.restore_local_weights()
        raise
    sync.restore_local_weights()


@contextmanager
def local_weights(sync: SyncStrategy) -> Iterator[None]:
    """Give the model its local weights inside the block, as a checkpoint needs them. Collective over the cluster."""
    had_global_weights = sync.restore_local_weights()
    yield
    if had_global_weights:
        sync.load_global_weights()
