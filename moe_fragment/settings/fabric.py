"""The `fabric` section of a recipe: transport, timeouts and fault tolerance between clusters."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import pairwise
from typing import Any, ClassVar

from pydantic import Field, model_validator

from moe_fragment.schema import Duration, FieldError, Size
from moe_fragment.settings.spelling import RecipeSection, to_standard
from moe_fragment.units import format_duration

_OBJECT_STORE_TIMEOUTS = {
    "heartbeat_timeout": "1 min",
    "exchange_timeout": "5 min",
    "quorum_timeout": "10 min",
    "join_timeout": "30 min",
}
"""Default timeouts with an object store, where a message takes a second and an outage can last a minute."""
_PROCESS_GROUP_MARGIN_S = 1800.0


class FabricConfig(RecipeSection):
    """The `fabric` section. Durations are written with a unit (`60 s`) and stored in seconds."""

    prefix: ClassVar[str] = "fabric."
    through: str | None = Field(default=None, min_length=1)
    """Communicate through `s3://bucket/prefix` or a shared directory instead of direct connections, so that no port is
    opened. Default timeouts become: heartbeat 1 min, exchange 5 min, quorum 10 min, join 30 min."""
    emulate: bool = False
    """Emulate the topology's links on one machine by delaying every cross-cluster message."""
    seed: int = 0
    """Seed of the emulated jitter, so that two runs see the same delays per message."""
    join_timeout_s: Duration = Field(default=600.0, alias="join_timeout")
    """Maximum wait for all clusters at startup. It is long because job queues start clusters at different times."""
    load_timeout_s: Duration = Field(default=7200.0, alias="load_timeout")
    """How long a connected cluster may take to tokenize its data, or to load the model or a checkpoint, before the
    other clusters' timeouts start to run."""
    quorum_timeout_s: Duration = Field(default=120.0, alias="quorum_timeout")
    """Maximum wait for the other clusters at the start of a step. It must cover the slowest cluster's step time."""
    exchange_timeout_s: Duration = Field(default=60.0, alias="exchange_timeout")
    """A cross-cluster transfer fails after this long without progress. Its total duration is not limited."""
    heartbeat_timeout_s: Duration = Field(default=5.0, alias="heartbeat_timeout")
    """A cluster is dropped from the fleet after this long without a heartbeat."""
    streams: int | None = Field(default=None, ge=1, le=64)
    """Parallel TCP connections per rail and peer cluster; one connection cannot fill a high-latency link. Default:
    derived from the link's bandwidth and round-trip time, at most 16."""
    nccl: bool = False
    """Send large per-step messages with NCCL instead of TCP where both clusters have it, for InfiniBand or RoCE."""
    eager_bytes: Size = Field(default=16 * 2**20, alias="eager_size", ge=4096, le=2**30)
    """Deprecated and ignored: messages of any size are sent immediately."""
    min_clusters: int | None = Field(default=None, ge=1)
    """Minimum number of live clusters that training needs to continue. Default: 1."""
    min_clusters_to_start: int | None = Field(default=None, ge=1)
    """Minimum number of clusters to start with after `start_timeout`; the rest join later. Default: all."""
    start_timeout_s: Duration | None = Field(default=None, alias="start_timeout")
    """How long to wait for all clusters before starting with `min_clusters_to_start`. Default: `join_timeout`."""
    stale_experts: int | None = Field(default=None, ge=0)
    """Maximum number of steps by which a rejoining cluster's expert weights may lag behind the run. Beyond that, all
    clusters roll back to their latest common checkpoint. Default: unlimited. If the experts were masked meanwhile, a
    resume allows 10 % of the completed steps, at most 200."""
    adopt_after_s: Duration | None = Field(default=None, alias="adopt_after")
    """Time after losing a cluster until the survivors save, restart and take over its experts. They need an expert
    backup or access to its run directory, unless all routed experts are frozen. Default: never."""
    copy_share: float | None = Field(default=None, ge=0, le=1)
    """Fraction of a link's bandwidth for backing up unreplicated experts to a peer, in case their cluster loses its
    disk. Default: 0.1, or 0 (no backups) on one machine and with an object store."""
    max_retries: int = Field(default=3, ge=0)
    """Consecutive retries of a failed step or outer step before the run stops at its last checkpoint."""

    @property
    def object_store(self) -> str | None:
        """The bucket or shared directory through which the clusters communicate."""
        return self.through

    @property
    def max_expert_staleness(self) -> int | None:
        """The number of steps by which a rejoining cluster's experts may lag."""
        return self.stale_experts

    @property
    def failover_after_s(self) -> float | None:
        """The time until the survivors take over a lost cluster's experts."""
        return self.adopt_after_s

    @property
    def backup_bandwidth_fraction(self) -> float | None:
        """The fraction of a link's bandwidth that expert backups may use."""
        return self.copy_share

    @property
    def process_group_timeout_s(self) -> float:
        """The timeout of collectives inside a cluster, in seconds.

        Ranks may wait in a collective while their gateway waits for another cluster. This timeout is longer than the
        gateway's, so that the gateway times out first.
        """
        return self.join_timeout_s + self.load_timeout_s + _PROCESS_GROUP_MARGIN_S

    @model_validator(mode="before")
    @classmethod
    def _apply_object_store_timeouts(cls, data: Any) -> Any:
        if not isinstance(data, Mapping) or to_standard(data, cls.prefix).get("object_store") is None:
            return data
        return {**_OBJECT_STORE_TIMEOUTS, **data}

    @model_validator(mode="after")
    def _check_combinations(self) -> FabricConfig:
        if self.nccl and self.object_store is not None:
            raise FieldError(
                "nccl",
                "has no effect with object_store, where clusters do not connect to each other; "
                "remove fabric.nccl",
            )
        if self.start_timeout_s is not None:
            self._check_start_timeout(self.start_timeout_s)
        timeouts = ("heartbeat_timeout", "exchange_timeout", "quorum_timeout", "join_timeout")
        for shorter, longer in pairwise(timeouts):
            low, high = getattr(self, f"{shorter}_s"), getattr(self, f"{longer}_s")
            if low >= high:
                raise FieldError(
                    shorter,
                    f"expected timeouts in the order heartbeat < exchange < quorum < join, "
                    f"got {shorter} {format_duration(low)} and {longer} {format_duration(high)}",
                )
        return self

    def _check_start_timeout(self, start_timeout_s: float) -> None:
        if self.min_clusters_to_start is None:
            raise FieldError(
                "start_timeout",
                "has no effect while all clusters are needed to start; set fabric.min_clusters_to_start, or remove "
                "fabric.start_timeout",
            )
        if start_timeout_s > self.join_timeout_s:
            raise FieldError(
                "start_timeout",
                f"expected at most join_timeout ({format_duration(self.join_timeout_s)}), got "
                f"{format_duration(start_timeout_s)}; raise fabric.join_timeout too",
            )
