"""The fleet as the planner sees it: clusters of equal accelerators (sites), and the paths between them.

A ``Fleet`` holds plain numbers in SI units, each with a word on where it is from; ``sites.py`` makes one of a
topology, the catalogues, and what was measured.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Literal


@dataclass(frozen=True, kw_only=True)
class Site:
    """One cluster: ``ranks`` equal accelerators."""

    name: str
    """The cluster's name in the topology."""
    ranks: int
    """Accelerators, one process each."""
    accelerator: str
    """Name in the catalogue, or ``cpu``."""
    flops: float
    """FLOP/s that one rank sustains in a training step's matrix products, in the job's number format."""
    flops_source: str
    """Where ``flops`` is from, such as ``measured 2026-11-30`` or ``catalogue, 60 % of its best matmul``."""
    fp8_flops: float | None = None
    """``flops`` in FP8; None where there is no such arithmetic, or nobody knows."""
    vector_bytes_per_s: float = math.inf
    """Rate at which all that is no matrix product moves activations; infinite where ``flops`` has that in it."""
    memory_bytes: float = math.inf
    """Memory of one accelerator."""
    memory_bytes_per_s: float = math.inf
    """Bandwidth between an accelerator and its memory."""
    host_memory_bytes: float | None = None
    """Memory of the host, per rank; None where nobody said."""
    lacks: tuple[str, ...] = ()
    """Number formats without native arithmetic, such as ``bf16``."""
    is_launched: bool = True
    """Whether `launch` can use the accelerators."""
    host_speed: float = 1.0
    """Speed of a rank's part of the host in passes over long vectors, over one thread's."""
    ranks_per_node: int = 8
    """Ranks that share a machine."""
    node_bytes_per_s: float = math.inf
    """Each rank to the others of its machine when all talk, one direction."""
    local_bytes_per_s: float = math.inf
    """Each rank to other machines of the cluster, one direction."""
    local_one_way_s: float = 0.0
    """One-way delay between two machines of the cluster."""
    egress_bytes_per_s: float = math.inf
    """What all paths out of the cluster carry together."""
    usd_per_hour: float | None = None
    """Rent of one rank."""
    interruptions_per_hour: float = 0.0
    """How often the whole cluster is reclaimed or fails."""
    recovery_s: float = 300.0
    """Time from an interruption until the cluster trains again."""
    step_s_per_token: float | None = None
    """Measured compute seconds of one rank per token of its batch; None where nobody measured. Overrides ``flops``."""
    step_recomputed: bool | None = None
    """Whether layers were recomputed in that step; None for as the job has it."""

    @property
    def rate(self) -> Literal["measured", "peer", "flat"]:
        """Whose speed it has: this package's as measured, a well-tuned peer's, or one rate for every model."""
        if self.step_s_per_token is not None:
            return "measured"
        return "peer" if self.vector_bytes_per_s < math.inf else "flat"


@dataclass(frozen=True, kw_only=True)
class Path:
    """One direction between two clusters."""

    bytes_per_s: float
    """What all flows of this direction share, with the streams that are used."""
    one_way_s: float
    """Delay of the first byte."""
    rail_bytes_per_s: float = math.inf
    """What one rail's streams reach alone, if that is less."""
    jitter_s: float = 0.0
    """How far delays stray upwards from ``one_way_s``: uniform between 0 and this, as the fabric's emulation has it."""
    message_s: float = 0.0
    """Fixed seconds per message, on top of delay and serialisation."""
    usd_per_gb: float = 0.0
    """Price of 10^9 bytes that leave this way."""
    source: str = ""
    """Where the figures are from."""


@dataclass(frozen=True, kw_only=True)
class Fleet:
    """Sites and the paths between every two of them."""

    sites: tuple[Site, ...]
    """Clusters in the topology's order, which numbers them everywhere."""
    paths: Mapping[tuple[int, int], Path]
    """Paths by source and target."""
    rails: int = 1
    """Connections between gateway ranks of each pair of clusters, which share its paths."""
    by_rails: Mapping[int, Mapping[tuple[int, int], Path]] = field(default_factory=dict)
    """The paths with as many rails: a part of the fleet may have more than the whole, whose smallest cluster limits
    them, and more rails open more streams. Empty if the number is fixed, as it is once a fleet runs."""

    def only(self, chosen: tuple[int, ...]) -> Fleet:
        """The fleet of the ``chosen`` sites, renumbered in their order, with as many rails as it would have alone."""
        sites, rails, paths = tuple(self.sites[index] for index in chosen), self.rails, self.paths
        if self.by_rails:
            rails = max(number for number in self.by_rails if number <= min(site.ranks for site in sites))
            paths = self.by_rails[rails]
        return Fleet(
            sites=sites,
            paths={
                (i, j): paths[source, target]
                for i, source in enumerate(chosen)
                for j, target in enumerate(chosen)
                if source != target
            },
            rails=rails,
        )

    @property
    def slowest_bytes_per_s(self) -> float:
        """Rate of the slowest path between clusters."""
        return min(path.bytes_per_s for path in self.paths.values())

    def at(self, bytes_per_s: float) -> Fleet:
        """The fleet with this rate on its slowest path; all others, and ways out of clusters, change in proportion."""
        factor = bytes_per_s / self.slowest_bytes_per_s
        return replace(
            self,
            paths={
                pair: replace(
                    path,
                    bytes_per_s=factor * path.bytes_per_s,
                    rail_bytes_per_s=factor * path.rail_bytes_per_s,
                )
                for pair, path in self.paths.items()
            },
            sites=tuple(
                replace(site, egress_bytes_per_s=factor * site.egress_bytes_per_s) for site in self.sites
            ),
        )
