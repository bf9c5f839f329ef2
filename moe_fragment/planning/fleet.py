"""The planner's description of the hardware: clusters and the network paths between them.

A `Site` describes one cluster. All values are in SI units. `sites.fleet_of` builds the description from a topology,
measurements and the built-in tables of accelerators and links.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from itertools import permutations
from typing import Literal

from moe_fragment.settings.activation_checkpointing import Level


@dataclass(frozen=True, kw_only=True)
class Site:
    """One cluster of identical accelerators."""

    name: str
    ranks: int
    """Number of accelerators, with one process each."""
    accelerator: str
    """The accelerator's name in the catalogue, or `cpu`."""
    flops: float
    """Matmul FLOP/s that one rank sustains in well-tuned training, in the job's dtype."""
    flops_source: str
    """Origin of `flops`, such as `measured 2026-11-30`."""
    fp8_flops: float | None = None
    """Sustained matmul FLOP/s in FP8. None if unsupported or unknown."""
    fp64_flops: float = math.inf
    """Sustained matmul FLOP/s in fp64. Infinite if unknown. No prediction depends on it."""
    vector_bytes_per_s: float = math.inf
    """Throughput of memory-bound (non-matmul) operations. Infinite if `flops` already accounts for them."""
    memory_bytes: float = math.inf
    """Memory of one accelerator."""
    memory_bytes_per_s: float = math.inf
    """Bandwidth between an accelerator and its memory."""
    host_memory_bytes: float | None = None
    """Host memory per rank. None if unknown."""
    lacks: tuple[str, ...] = ()
    """Number formats without native arithmetic, such as ``bf16``."""
    is_launched: bool = True
    """Whether `moe-fragment launch` supports this cluster's accelerator type."""
    host_speed: float = 1.0
    """Speed of a rank's host cores on large vector operations, relative to a single thread."""
    ranks_per_node: int = 8
    node_bytes_per_s: float = math.inf
    """All-to-all bandwidth per rank inside a node, in one direction."""
    local_bytes_per_s: float = math.inf
    """Bandwidth per rank to other nodes of the cluster, in one direction."""
    local_one_way_s: float = 0.0
    """One-way delay between two machines of the cluster."""
    egress_bytes_per_s: float = math.inf
    """Total outgoing bandwidth to all other clusters."""
    to_bucket: Path | None = None
    """The path of checkpoint uploads. None without a bucket, or if the bucket is in the cluster's region."""
    usd_per_hour: float | None = None
    """Hourly price of one accelerator."""
    interruptions_per_hour: float = 0.0
    """How often the whole cluster fails or is preempted."""
    recovery_s: float = 300.0
    """Time from an interruption until the cluster's processes run again."""
    blocks_on_checkpoints: bool = False
    """Whether saving and loading checkpoints take time, at the rates in `cost_model.checkpoints`."""
    chunks_logits: bool = True
    """Whether the loss is computed in vocabulary chunks. The tuned frameworks were fitted with whole logits."""
    fuses_experts: bool = True
    """Whether experts save only their up projection for backward. The tuned frameworks save every activation."""
    reduces_to_owners: bool = True
    """Whether ZeRO-1 and ZeRO-2 send a gradient only to its shard. The tuned frameworks were fitted with all-reduce."""
    slowdown: float = 1.0
    """Factor on the estimated forward and backward times. It does not apply to a measured step time."""
    host_slowdown: float = 0.0
    """Factor on the times in `cost_model.host`. 0 where the compute rate includes them, as on a CPU."""
    step_s_per_token: float | None = None
    """Measured compute time per token on one rank. Overrides `flops` if set."""
    step_recomputed: Level | None = None
    """The level of activation checkpointing in the measured step. None takes the job's setting."""

    @property
    def rate(self) -> Literal["measured", "peer", "flat"]:
        """The method used to estimate this cluster's compute speed.

        * `measured`: the measured duration of a training step.
        * `peer`: a cost model fitted to the throughput of other training frameworks.
        * `flat`: a fixed model FLOPs utilization (MFU).
        """
        if self.step_s_per_token is not None:
            return "measured"
        return "peer" if self.vector_bytes_per_s < math.inf else "flat"


@dataclass(frozen=True, kw_only=True)
class Path:
    """The network path from one cluster to another, in one direction."""

    bytes_per_s: float
    """Achievable bandwidth with the configured TCP streams, shared by all flows."""
    one_way_s: float
    rail_bytes_per_s: float = math.inf
    """Bandwidth that the streams of a single rail can reach."""
    nominal_bytes_per_s: float | None = None
    """The link's `bandwidth` in the topology, of which expert backups may use a fraction."""
    jitter_s: float = 0.0
    """Maximum extra latency. As in link emulation, it is uniformly distributed from 0 to this value."""
    message_s: float = 0.0
    """Fixed overhead per message, in addition to latency and transmission time."""
    usd_per_gb: float = 0.0
    """Egress price per 10^9 bytes."""
    source: str = ""
    """Origin of the bandwidth, such as a measurement or the topology."""
    request_s: float | None = None
    """The duration of a small request, if the path leads through an object store. `one_way_s` accounts for it."""


@dataclass(frozen=True, kw_only=True)
class Fleet:
    """The available clusters and the network paths between every pair of them."""

    sites: tuple[Site, ...]
    """Clusters in topology order, which defines their indices."""
    paths: Mapping[tuple[int, int], Path]
    """Network paths keyed by (source, target) cluster index."""
    rails: int = 1
    """Number of parallel gateway-to-gateway connections between two clusters. They share the path's bandwidth."""
    by_rails: Mapping[int, Mapping[tuple[int, int], Path]] = field(default_factory=dict)
    """The value of `paths` for each possible number of rails (parallel gateway connections). The smallest cluster
    limits that number, so a subset of the fleet may have more rails and TCP streams. Empty if the number is fixed, as
    in a running fleet."""

    def only(self, chosen: tuple[int, ...]) -> Fleet:
        """Return a smaller fleet that contains only the clusters with the indices in `chosen`.

        The clusters are renumbered from 0. The number of rails may change, because it is limited by the rank count of
        the smallest cluster.
        """
        sites, rails, paths = tuple(self.sites[index] for index in chosen), self.rails, self.paths
        if self.by_rails:
            rails = max(number for number in self.by_rails if number <= min(site.ranks for site in sites))
            paths = self.by_rails[rails]
        renumbered = {(i, j): paths[chosen[i], chosen[j]] for i, j in permutations(range(len(chosen)), 2)}
        return Fleet(sites=sites, paths=renumbered, rails=rails)

    @property
    def interruptions_per_hour(self) -> float:
        """The combined failure and preemption rate of all clusters."""
        return sum(site.interruptions_per_hour for site in self.sites)

    @property
    def slowest_bytes_per_s(self) -> float:
        """The lowest bandwidth of any path between clusters."""
        return min(path.bytes_per_s for path in self.paths.values())

    def at(self, bytes_per_s: float) -> Fleet:
        """Return a copy of the fleet whose slowest network path has the bandwidth `bytes_per_s`.

        All paths between clusters are scaled by the same factor. So is each cluster's total outgoing bandwidth.
        """
        factor = bytes_per_s / self.slowest_bytes_per_s
        paths = {
            pair: replace(p, bytes_per_s=factor * p.bytes_per_s, rail_bytes_per_s=factor * p.rail_bytes_per_s)
            for pair, p in self.paths.items()
        }
        sites = (replace(site, egress_bytes_per_s=factor * site.egress_bytes_per_s) for site in self.sites)
        return replace(self, paths=paths, sites=tuple(sites))
