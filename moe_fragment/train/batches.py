"""Serves a recipe's data mixture as micro-batches."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, replace
from fractions import Fraction
from typing import Any, cast

import torch

from moe_fragment import ConfigError, FleetError, FleetManager, Recipe
from moe_fragment.data.batch import Batch
from moe_fragment.data.mixture import FEISTEL_MARK, ClusterData
from moe_fragment.data.sample_order import Split, mixture_schedule
from moe_fragment.data.sample_pool import SharedOrder
from moe_fragment.data.site_local import SHARED, SITE_LOCAL
from moe_fragment.data.sources import StepSamples


def replayed_peer(recipe: Recipe, fleet: FleetManager) -> str | None:
    """Return the cluster whose batch a replay runs here in the current step, if any."""
    replay = recipe.train.replay
    if replay is None or not replay.rotate_clusters or fleet.progress.step + 1 != replay.step:
        return None
    names = fleet.topology.names
    return names[(fleet.rank.cluster_index + 1) % len(names)]


def read_on_first_rank[T](fleet: FleetManager, read: Callable[[], T]) -> T:
    """Return the result of `read` on all ranks of the cluster. Only the first one calls it. Collective over them."""
    result = None
    problem = ""
    if fleet.rank.is_first:
        try:
            with fleet.local_work():  # other clusters wait during seeks and retries
                result = read()
        except ConfigError as error:  # All ranks must raise it, to save a checkpoint together.
            problem = str(error)
    result, problem = fleet.fabric.cluster_broadcast((result, problem))
    if problem:
        raise FleetError(problem)
    return cast("T", result)


class RecipeBatches:
    """Reads this rank's micro-batches from the datasets that a recipe specifies.

    Implements the `BatchSource` and `MixedSource` protocols for the built-in trainer.
    """

    def __init__(self, recipe: Recipe, data: ClusterData, fleet: FleetManager) -> None:
        self._recipe = recipe
        self._data = data
        self._fleet = fleet
        self._changes: Sequence[Mapping[str, Any]] = ()
        self._partitions: dict[str, ClusterData] = {data.cluster: data}
        self.split = asdict(data.split)
        self.fingerprint = self.fingerprint_with(self.split)
        self.is_shared = not data.is_site_local and not recipe.data.streamed

    def fingerprint_with(self, split: Mapping[str, Any]) -> str:
        """Return the fingerprint that the current data has if it is divided as in `split`."""
        current = self._data.split
        saved = Split(**split) if "mixtures" in split else current
        if [*saved.mixtures] == [
            *current.mixtures
        ]:  # other weights are other data, but other clusters are not
            saved = replace(saved, mixtures=current.mixtures)
        return self._data.fingerprint_with(saved) + (FEISTEL_MARK if self._data.uses_feistel else "")

    def accepts_split(self, split: Mapping[str, Any]) -> bool:
        """Return whether `split` has the configured mixtures, or suits other clusters too.

        It does if all clusters have one mixture, and the sizes of its partitions follow the batch shares.
        """
        saved = [[*weights.items()] for weights in split.get("mixtures", {}).values()]
        current = [[*weights.items()] for weights in self._data.split.mixtures.values()]
        if not saved or [*split["mixtures"]] == [*self._data.split.mixtures]:
            return saved == current
        is_proportional = split["rates"] == split["rates_after_change"]
        return is_proportional and all(weights == current[0] for weights in (*saved, *current))

    def use_split(self, split: Mapping[str, Any]) -> None:
        """Divide the data as in `split`."""
        if split != self.split:
            self.split = dict(split)
            self._partitions = {}

    def continue_after(self, changes: Sequence[Mapping[str, Any]]) -> None:
        """Skip the sequences that were read before the data was divided among other clusters."""
        self._changes = changes
        self._partitions = {}
        if self._data.cluster in self.split["mixtures"]:
            self._partition(self._data.cluster)  # sorts each dataset now, while the other clusters wait

    def partition_widths(self, split: Mapping[str, Any]) -> list[int] | None:
        """Return the batch shares for which `split` was made, if its rates show them."""
        saved = Split(**split)
        widths = dict.fromkeys(saved.mixtures, Fraction())
        for domain in self._data.domains:
            users = [name for name, weights in saved.mixtures.items() if weights[domain]]
            if users and domain not in saved.rates_after_change:
                return None
            for name, rate in zip(users, saved.rates_after_change.get(domain, ()), strict=True):
                widths[name] += Fraction(rate)
        return [round(width) for width in widths.values()]

    def site_local_patterns(self, split: Mapping[str, Any]) -> dict[str, str]:
        """Return the kind of each sample in each cluster's mixture; empty unless there are both kinds."""
        data = self._data
        has_idle_cluster = not all(self._recipe.batches(self._recipe.fleet()))
        if not data.is_site_local or self._recipe.data.streamed or has_idle_cluster:
            return {}
        patterns = {}
        for cluster, weights in split["mixtures"].items():
            kinds = [SHARED if name in data.common else SITE_LOCAL for name in weights]
            schedule, _ = mixture_schedule([*weights.values()])
            patterns[cluster] = "".join(kinds[domain] for domain in schedule)
        return patterns if any(SHARED in pattern for pattern in patterns.values()) else {}

    def read_shared(self, samples: StepSamples, ranges: Sequence[tuple[int, int]]) -> list[Batch]:
        """Return one micro-batch for each half-open range of `samples.own`. An empty range gives a placeholder."""
        indices = samples.own
        if (peer := replayed_peer(self._recipe, self._fleet)) is not None:
            indices = samples.by_cluster[peer]
            ranges = self._fleet.rank.micro_batch_ranges(len(indices), len(ranges))
        return [
            self._data.collate(self._sequences(samples.order, indices[first:end])) for first, end in ranges
        ]

    def _sequences(self, order: SharedOrder, indices: Sequence[int]) -> torch.Tensor:
        parts = [self._partition(name).sequences(start, count) for name, start, count in order.spans(indices)]
        return torch.cat(parts) if parts else self._data.sequences(0, 0)

    def read(self, start: int, count: int, ranges: Sequence[tuple[int, int]]) -> list[Batch]:
        """Return this rank's micro-batches for one step.

        The whole cluster reads `count` samples, beginning at sample index `start`. Each entry of `ranges` is one
        micro-batch's half-open range of samples, relative to `start`. An empty range gives a placeholder batch.

        If the cluster streams a dataset, all its ranks must call this method.
        """
        fleet = self._fleet
        data = self._partition(self._data.cluster)
        if (peer := replayed_peer(self._recipe, fleet)) is not None:
            share = fleet.batch_shares()[fleet.topology.index(peer)]
            data = self._partition(peer)
            start = fleet.progress.position_of(peer, share=share, own_share=count)
            count = share
            ranges = fleet.rank.micro_batch_ranges(share, len(ranges))
        elif not self._recipe.mode.splits_batch:
            return self._read_global_batch(len(ranges))
        if data.streams:
            sequences = self._read_cluster_batch(data, start, count)
            return [data.collate(sequences[first:end]) for first, end in ranges]
        return [data.collate(data.sequences(start + first, end - first)) for first, end in ranges]

    def _partition(self, cluster: str) -> ClusterData:
        if cluster not in self._partitions:
            self._partitions[cluster] = self._data.divided(Split(**self.split), self._changes, cluster)
        return self._partitions[cluster]

    def _read_cluster_batch(self, data: ClusterData, start: int, count: int) -> torch.Tensor:
        """Return the same sequences on all ranks. Only the first rank downloads and tokenizes streamed data."""
        if not data.streams:
            return data.sequences(start, count)
        return read_on_first_rank(self._fleet, lambda: data.sequences(start, count).int()).long()

    def _read_global_batch(self, micro_batches: int) -> list[Batch]:
        """Read the whole global batch, because every stage of a cross-cluster pipeline processes all of it."""
        fleet, progress = self._fleet, self._fleet.progress
        sequences = torch.cat(
            [
                self._read_cluster_batch(
                    self._partition(name), progress.consumed_by.get(name, progress.step * share), share
                )
                for name, share in zip(
                    fleet.topology.names, self._recipe.batches(fleet.topology), strict=True
                )
            ]
        )
        ranges = fleet.rank.micro_batch_ranges(len(sequences), micro_batches)
        return [self._data.collate(sequences[first:end]) for first, end in ranges]
