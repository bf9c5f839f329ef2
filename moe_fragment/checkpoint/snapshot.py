"""Collects and restores the tensors that one rank stores in a checkpoint.

These are its weight and optimizer shards, its sync state and its RNG state. The first data-parallel replica also stores
the model's persistent buffers, such as router biases.
"""

from __future__ import annotations

import torch
from torch import nn

from moe_fragment.checkpoint.canonical_state import WEIGHT, owned_ranges, restore
from moe_fragment.checkpoint.format import Checkpoint
from moe_fragment.checkpoint.rng_state import RANDOM_KINDS, random_state, restore_random_state
from moe_fragment.sync.protocol import SyncStrategy
from moe_fragment.sync.sharded_state import ShardedState, is_expert
from moe_fragment.sync.state import FEEDBACK, LOST, OUTER, Reader


def rank_tensors(
    shards: ShardedState, sync: SyncStrategy, model: nn.Module, rank: int, *, first: bool
) -> dict[str, torch.Tensor]:
    """Return this rank's checkpoint tensors by key.

    `first` is True on the first data-parallel replica, which also saves the model's buffers.
    """
    tensors = {f"{kind}|{shard.name}|{shard.offset}": values for kind, shard, values in owned_ranges(shards)}
    tensors |= {f"{kind}|{name}|{offset}": values for kind, name, offset, values in sync.state_tensors()}
    for kind, values in random_state().items():
        tensors[_random_key(kind, rank)] = values
    if first:
        for name, buffer in saved_buffers(model).items():
            tensors[f"buffer|{name}|0"] = buffer
    return tensors


def restore_rank(checkpoint: Checkpoint, shards: ShardedState, model: nn.Module, rank: int) -> None:
    """Load this rank's weights, optimizer state, buffers and RNG state.

    Only the master copy of the weights is set. Call `shards.publish_masters()` afterwards to copy it into the model.
    The optimizer state is skipped if a different optimizer wrote it.

    Raises:
        CheckpointError: the checkpoint is corrupt or lacks a tensor that this rank needs.
    """
    manifest = checkpoint.manifest
    restore(shards, checkpoint.read, manifest.steps, moments=manifest.optimizer == shards.optimizer)
    for name, buffer in saved_buffers(model).items():
        stored = checkpoint.extra(f"buffer|{name}|0")
        if stored is not None:
            buffer.copy_(stored)
    restore_random_state({kind: checkpoint.extra(_random_key(kind, rank)) for kind in RANDOM_KINDS})


def sync_reader(checkpoint: Checkpoint, *, residuals: bool = True) -> Reader:
    """Return a function that reads the state of cross-cluster synchronization from `checkpoint`.

    Missing error-feedback residuals are read as zeros. A checkpoint lacks residuals if error feedback was off, or if
    the checkpoint was recovered from other clusters' data. With `residuals=False`, all residuals are read as zeros.

    An expert held by a single cluster is never synced, so it has no DiLoCo global weights. The function returns that
    expert's local weights instead.
    """

    def read(kind: str, name: str, offset: int, size: int) -> torch.Tensor:
        if kind in (FEEDBACK, LOST) and not (residuals and checkpoint.holds(kind, name)):
            return torch.zeros(size)
        if kind == OUTER and is_expert(name) and not checkpoint.holds(kind, name):
            kind = WEIGHT
        return checkpoint.read(kind, name, offset, size)

    return read


def _random_key(kind: str, rank: int) -> str:
    return f"{kind}|rank-{rank:05d}|0"


def saved_buffers(model: nn.Module) -> dict[str, torch.Tensor]:
    """Return the model's persistent buffers by name."""
    buffers = {}
    for name, buffer in model.named_buffers():
        owner, _, attribute = name.rpartition(".")
        if attribute not in model.get_submodule(owner)._non_persistent_buffers_set:
            buffers[name] = buffer
    return buffers
