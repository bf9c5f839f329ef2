"""Serves a recipe's data mixture as micro-batches."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict

import torch

from moe_fragment import ConfigError, FleetError, FleetManager, Recipe
from moe_fragment.data.batch import Batch
from moe_fragment.data.mixture import FEISTEL_MARK, ClusterData


class RecipeBatches:
    """Reads this rank's micro-batches from the datasets that a recipe specifies.

    Implements the `BatchSource` protocol for the built-in trainer.
    """

    def __init__(self, recipe: Recipe, data: ClusterData, fleet: FleetManager) -> None:
        self.fingerprint = data.fingerprint + (FEISTEL_MARK if data.uses_feistel else "")
        self.split, self.continue_after = asdict(data.split), data.continue_after
        self._recipe, self._data, self._fleet = recipe, data, fleet
        self._mixtures = [] if recipe.mode.splits_batch else [data.of(name) for name in fleet.topology.names]

    def read(self, start: int, count: int, ranges: Sequence[tuple[int, int]]) -> list[Batch]:
        """Return this rank's micro-batches for one step.

        The whole cluster reads `count` samples, beginning at sample index `start`. Each entry of `ranges` is one
        micro-batch's half-open range of samples, relative to `start`. An empty range gives a placeholder batch.

        If the cluster streams a dataset, all its ranks must call this method.
        """
        fleet, data, replay = self._fleet, self._data, self._recipe.train.replay
        if replay is not None and replay.elsewhere and fleet.progress.step + 1 == replay.step:
            shares = fleet.batch_shares()
            peer = (fleet.rank.cluster_index + 1) % len(shares)
            data = data.of(fleet.topology.names[peer])
            start = fleet.progress.position_of(data.cluster, share=shares[peer], own_share=count)
            count, ranges = shares[peer], fleet.rank.micro_batch_ranges(shares[peer], len(ranges))
        elif self._mixtures:
            return self._read_global_batch(len(ranges))
        if data.streams:
            sequences = self._read_cluster_batch(data, start, count)
            return [data.collate(sequences[first:end]) for first, end in ranges]
        return [data.collate(data.sequences(start + first, end - first)) for first, end in ranges]

    def _read_cluster_batch(self, data: ClusterData, start: int, count: int) -> torch.Tensor:
        """Return the same sequences on all ranks. Only the first rank downloads and tokenizes streamed data."""
        if not data.streams:
            return data.sequences(start, count)
        result: torch.Tensor | str = ""
        if self._fleet.rank.is_first:
            try:
                with self._fleet.local_work():  # other clusters wait during seeks and retries
                    result = data.sequences(start, count).int()
            except ConfigError as error:  # All ranks must raise it, to save a checkpoint together.
                result = str(error)
        result = self._fleet.fabric.cluster_broadcast(result)
        if isinstance(result, str):
            raise FleetError(result)
        return result.long()

    def _read_global_batch(self, micro_batches: int) -> list[Batch]:
        """Read the whole global batch, because every stage of a cross-cluster pipeline processes all of it."""
        fleet, progress = self._fleet, self._fleet.progress
        sequences = torch.cat(
            [
                self._read_cluster_batch(
                    mixture, progress.consumed_by.get(mixture.cluster, progress.step * share), share
                )
                for mixture, share in zip(self._mixtures, self._recipe.batches(fleet.topology), strict=True)
            ]
        )
        ranges = fleet.rank.micro_batch_ranges(len(sequences), micro_batches)
        return [self._data.collate(sequences[first:end]) for first, end in ranges]
