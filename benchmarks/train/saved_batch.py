"""Finds the batch that follows a checkpoint, so that a single process can repeat a step of a fleet."""

from __future__ import annotations

import torch

from moe_fragment.checkpoint.format import Manifest
from moe_fragment.data.data_state import DataState
from moe_fragment.data.mixture import ClusterData


def next_sequences(
    data: ClusterData, manifest: Manifest, shares: dict[str, int] | None = None
) -> torch.Tensor:
    """Return the sequences that the cluster of `manifest` reads next. `shares` is needed if the clusters change."""
    state = DataState.from_json(manifest.data_state)
    assert state.order is not None
    state.ledger.shares = shares or state.ledger.shares
    spans = state.order.spans(state.ledger.next_indices()[manifest.cluster])
    return torch.cat([data.of(partition).sequences(start, count) for partition, start, count in spans])
