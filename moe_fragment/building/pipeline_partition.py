"""Splits a model's layers among the clusters of a cross-cluster pipeline.

Each cluster times the layers on one rank and shares the timings. All clusters then compute the same split: the fastest
one that fits in memory. If memory allows, the pipeline schedule gets extra warm-up micro-batches to hide link latency.

A resumed run keeps the split of its latest checkpoint unless the set of clusters has changed. Otherwise, noise in the
timings could move layers between clusters, which is slow.

Shape suffixes: C clusters in the pipeline, N pipeline layers.
"""

from __future__ import annotations

import contextlib
import math
import operator
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import asdict, dataclass
from itertools import accumulate, pairwise
from pathlib import Path
from typing import Any

from moe_fragment.backends.deepspeed.distributed import get_accelerator
from moe_fragment.backends.deepspeed.pipeline.cross_cluster_partition import (
    ClusterPartition,
    to_pipeline_layers,
)
from moe_fragment.backends.deepspeed.pipeline.layer_costs import Cost, measure_costs
from moe_fragment.backends.deepspeed.pipeline.stages import layers_inside_shortcuts
from moe_fragment.checkpoint.format import Manifest
from moe_fragment.fabric import Fabric, FleetError
from moe_fragment.models.materialize import Weights
from moe_fragment.models.placement import experts_of
from moe_fragment.placement import place_experts
from moe_fragment.planning.cost_model.memory import USABLE_SHARE
from moe_fragment.planning.pipeline_partition import link_warmup, minimax_partition, warmup_counts
from moe_fragment.run_directory import CheckpointError, latest_manifest
from moe_fragment.settings.deepspeed import is_bf16
from moe_fragment.settings.dispatch_quantization import DISPATCH_FORMATS
from moe_fragment.settings.fleet import FleetConfig


class NoLayersError(FleetError):
    """The pipeline started without this cluster, so all layers are already assigned."""


@dataclass(frozen=True)
class ClusterProfile:
    """The layer costs, memory and checkpoint state that a cluster reports for partitioning."""

    cluster: int
    costs_N: Sequence[Cost]
    """Cost of each pipeline layer on one rank; empty if the configuration fixes both the partition and the warm-up."""
    memory_bytes: float | None
    """Device memory of one rank, or None if it is unknown."""
    saved: tuple[int, Mapping[str, int]] | None
    """The step and the layers per cluster in this cluster's latest checkpoint, if it has one."""


def agree_on_partition(
    model: Any, weights: Weights | None, config: FleetConfig, fabric: Fabric, sequence_length: int
) -> tuple[ClusterPartition, str]:
    """Split the layers of `model` among the clusters of a pipeline.

    All ranks of the fleet must call this. The clusters share their layer timings, so they all compute the same split. A
    rejoining cluster reuses the timings from the start of the run.

    Returns the split, together with a warning if the layers may not fit in memory.

    Raises:
        NoLayersError: the run started without this cluster, so no layers are left for it.
    """
    local = None
    if fabric.local_rank == 0 and not fabric.is_late_joiner:
        local = asdict(_profile_cluster(model, weights, config, fabric.cluster, sequence_length))
    profiles = [
        ClusterProfile(**{**report, "costs_N": [Cost(**cost) for cost in report["costs_N"]]})
        for report in fabric.gather("chain", local, kept=True)
        if report is not None
    ]
    if all(profile.cluster != fabric.cluster for profile in profiles):
        raise NoLayersError(
            f"cluster {fabric.names[fabric.cluster]} joined after the pipeline started, and all model layers "
            "are already assigned to other clusters"
        )
    text = model.config.get_text_config(decoder=True)
    return choose_partition(
        profiles,
        config,
        layers=len(model.base_model.layers),
        forbidden=layers_inside_shortcuts(model),
        hidden_size=text.hidden_size,
        sequence_length=sequence_length,
    )


def _profile_cluster(
    model: Any, weights: Weights | None, config: FleetConfig, cluster: int, sequence_length: int
) -> ClusterProfile:
    topology = config.fleet()
    local = topology.clusters[cluster]
    costs: list[Cost] = []
    if config.given_layers is None or config.mode.warmup_micro_batches is None:
        width = local.size // config.stages_of(local.name)
        sequences = math.ceil(
            config.train.global_batch_size / config.train.gradient_accumulation_steps / width
        )
        costs = measure_costs(
            model,
            config.deepspeed_config(local.name),
            place_experts([local.name], **experts_of(model)),
            0,
            weights=weights,
            width=width,
            sample=(sequences, sequence_length),
            expert_shares=config.local_shares(topology, local.name),
        )
    memory_bytes = local.memory_bytes
    if memory_bytes is None and local.accelerator != "cpu":
        memory_bytes = get_accelerator().total_memory()
    return ClusterProfile(cluster, costs, memory_bytes, _saved_partition(config.run_directory / local.name))


def _saved_partition(directory: Path) -> tuple[int, Mapping[str, int]] | None:
    if latest := latest_manifest(directory):
        path, fields = latest
        with contextlib.suppress(CheckpointError):  # resuming reports damaged checkpoints
            manifest = Manifest.from_json(fields, str(path))
            return manifest.step, manifest.chain
    return None


def choose_partition(
    profiles: Sequence[ClusterProfile],
    config: FleetConfig,
    *,
    layers: int,
    forbidden: Collection[int] = (),
    hidden_size: int,
    sequence_length: int,
) -> tuple[ClusterPartition, str]:
    """Partition `layers` decoder layers over the profiled clusters. Also return a warning if memory may not suffice.

    No stage starts at a layer in `forbidden`.
    """
    search = _Search(profiles, config, layers, forbidden)
    warmups = [config.mode.warmup_micro_batches or 0] * (len(profiles) - 1)
    if not profiles[0].costs_N:
        return search.partition(search.fixed or search.by_ranks(), warmups), ""
    if config.mode.warmup_micro_batches is None:
        period_s = search.period_s(search.fitting(warmups) or search.least_memory(warmups))
        warmups = [
            _warmup_for_link(config, pair, period_s, hidden_size, sequence_length)
            for pair in pairwise(search.names)
        ]
        while any(warmups) and search.fitting(warmups) is None:
            warmups = [count // 2 for count in warmups]
    bounds = search.fitting(warmups)
    if bounds is not None:
        return search.partition(bounds, warmups), ""
    bounds = search.least_memory(warmups)
    utilization, name = max(
        (search.utilization(at, bounds[at], bounds[at + 1], warmups), name)
        for at, name in enumerate(search.names)
    )
    warning = (
        f"the layers of cluster {name} may not fit: they need about {utilization:.0%} of a rank's usable memory; raise "
        "train.gradient_accumulation_steps or set model.activation_checkpointing"
    )
    return search.partition(bounds, warmups), warning


class _Search:
    """Searches for the best split of decoder layers over clusters. A split is a list of layer boundaries."""

    def __init__(
        self, profiles: Sequence[ClusterProfile], config: FleetConfig, layers: int, forbidden: Collection[int]
    ) -> None:
        self._forbidden = forbidden
        self._profiles, self._layers, self._micro_batches = (
            profiles,
            layers,
            config.train.gradient_accumulation_steps,
        )
        self._topology = config.fleet()
        self.names = [self._topology.names[profile.cluster] for profile in profiles]
        self._stages_C = [config.stages_of(name) for name in self.names]
        _, stored = max(
            (profile.saved for profile in profiles if profile.saved),
            key=lambda saved: saved[0],
            default=(0, {}),
        )
        self.fixed: list[int] | None = None
        """Layer boundaries from the settings, or else the latest checkpoint; None if neither suits these clusters."""
        for given in (stored, config.given_layers or {}):
            counts = [given.get(name, 0) for name in self.names]
            if sum(counts) == layers and all(map(operator.ge, counts, self._stages_C, strict=True)):
                self.fixed = [0, *accumulate(counts)]

    def partition(self, bounds: Sequence[int], warmups: Sequence[int]) -> ClusterPartition:
        extra = (min(count, self._micro_batches - 1) for count in warmup_counts(self._stages_C, warmups))
        counts = tuple(high - low for low, high in pairwise(bounds))
        return ClusterPartition(tuple(profile.cluster for profile in self._profiles), counts, tuple(extra))

    def period_s(self, bounds: Sequence[int]) -> float:
        """Return the time per micro-batch on the slowest stage."""
        return max(self._seconds(at, low, high) for at, (low, high) in enumerate(pairwise(bounds)))

    def fitting(self, warmups: Sequence[int]) -> list[int] | None:
        """Return the fastest partition that fits in memory, or None.

        `warmups` holds the number of extra warm-up micro-batches for each link between consecutive clusters.
        """
        seconds, bounds = self._best(
            lambda at, low, high: (
                self._seconds(at, low, high) if self.utilization(at, low, high, warmups) <= 1 else math.inf
            )
        )
        return bounds if seconds < math.inf else None

    def least_memory(self, warmups: Sequence[int]) -> list[int]:
        """Return the partition with the lowest peak memory utilization.

        `warmups` holds the number of extra warm-up micro-batches for each link between consecutive clusters.
        """
        return self._best(lambda at, low, high: self.utilization(at, low, high, warmups))[1]

    def by_ranks(self) -> list[int]:
        """Split the layers in proportion to the clusters' rank counts, for use when no layer timings are available."""
        sizes = [self._topology.sizes[profile.cluster] for profile in self._profiles]
        return self._best(lambda at, low, high: (high - low) / sizes[at])[1]

    def utilization(self, at: int, low: int, high: int, warmups: Sequence[int]) -> float:
        """Estimate the fraction of usable memory that a cluster needs to hold decoder layers [`low`, `high`).

        The estimate is for a rank in the cluster's first pipeline stage, which stores the most activations.

        Args:
            at: the cluster's position in the pipeline.
            warmups: the number of extra warm-up micro-batches for each link between consecutive clusters.
        """
        memory_bytes, stages = self._profiles[at].memory_bytes, self._stages_C[at]
        if memory_bytes is None:
            return 0.0
        in_flight = min(stages + warmup_counts(self._stages_C, warmups)[at], self._micro_batches)
        used = sum(
            cost.state_bytes + in_flight * cost.activation_bytes for cost in self._costs(at, low, high)
        )
        return used / stages / (USABLE_SHARE * memory_bytes)

    def _seconds(self, at: int, low: int, high: int) -> float:
        return sum(cost.seconds for cost in self._costs(at, low, high)) / self._stages_C[at]

    def _costs(self, at: int, low: int, high: int) -> Sequence[Cost]:
        local = to_pipeline_layers(range(low, high), self._layers)
        return self._profiles[at].costs_N[local.start : local.stop]

    def _best(self, cost: Callable[[int, int, int], float]) -> tuple[float, list[int]]:
        if self.fixed is not None:
            return max(cost(at, *held) for at, held in enumerate(pairwise(self.fixed))), self.fixed

        def has_room(at: int, low: int, high: int) -> bool:
            return sum(layer not in self._forbidden for layer in range(low, high)) >= self._stages_C[at]

        return minimax_partition(
            self._layers,
            len(self._profiles),
            lambda at, low, high: cost(at, low, high) if has_room(at, low, high) else math.inf,
            self._forbidden,
        )


def _warmup_for_link(
    config: FleetConfig, pair: tuple[str, str], period_s: float, hidden_size: int, sequence_length: int
) -> int:
    """Return the number of extra warm-up micro-batches that hide the transfer time between two adjacent clusters.

    `period_s` is the time per micro-batch on the slowest pipeline stage, in seconds.
    """
    topology = config.fleet()
    outbound, inbound = topology.link(*pair), topology.link(*reversed(pair))
    rows = (
        math.ceil(config.train.global_batch_size / config.train.gradient_accumulation_steps) * sequence_length
    )
    item_bytes = 2 if is_bf16(config.deepspeed_config(pair[0])) else 4
    forward, backward = DISPATCH_FORMATS[config.mode.quantization].row_bytes(hidden_size, item_bytes)
    needed = link_warmup(
        period_s=period_s,
        there_s=rows * forward / outbound.bandwidth_bytes_per_s,
        back_s=rows * backward / inbound.bandwidth_bytes_per_s,
        rtt_s=outbound.one_way_s + outbound.jitter_s + inbound.one_way_s + inbound.jitter_s,
    )
    return min(needed, config.train.gradient_accumulation_steps)
