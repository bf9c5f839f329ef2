"""How the clusters of a fleet talk to each other, as a recipe writes it."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import pairwise
from typing import Any, ClassVar

from pydantic import Field, model_validator

from moe_fragment.schema import Duration, FieldError, Size
from moe_fragment.settings.spelling import RecipeSection
from moe_fragment.units import format_duration

_THROUGH_A_STORE = {
    "heartbeat_timeout": "1 min",
    "exchange_timeout": "5 min",
    "quorum_timeout": "10 min",
    "join_timeout": "30 min",
}
"""Default time-outs where messages take a second, and a store may refuse for a minute."""


class FabricConfig(RecipeSection):
    """The `fabric` section of a recipe.

    Durations are written with their unit (`60 s`) and kept in seconds.
    """

    prefix: ClassVar[str] = "fabric."
    through: str | None = Field(default=None, min_length=1)
    """Where clusters that train apart meet without connecting to each other: `s3://bucket/prefix`, or a directory that
    all of them reach. Nothing listens then, and time-outs have other defaults: heartbeat 1 min, exchange 5 min, quorum
    10 min, join 30 min. Default: they connect."""

    emulate: bool = False
    """Hold every cross-cluster message back for as long as the topology's links would take (in process)."""

    seed: int = 0
    """Seed of the emulated jitter, so that two runs see the same delays per message."""

    join_timeout_s: Duration = Field(default=600.0, alias="join_timeout")
    """Longest wait for all clusters to appear at the start; long, because queues start clusters apart."""

    load_timeout_s: Duration = Field(default=7200.0, alias="load_timeout")
    """How long a connected cluster may take to download and load the model, or to load a checkpoint, before the other
    clusters' time-outs start to run."""

    quorum_timeout_s: Duration = Field(default=120.0, alias="quorum_timeout")
    """Longest wait for the other clusters at the beginning of a step (the slowest cluster's step time)."""

    exchange_timeout_s: Duration = Field(default=60.0, alias="exchange_timeout")
    """Longest silence in a cross-cluster transfer before it fails. A transfer may take any time while bytes flow."""

    heartbeat_timeout_s: Duration = Field(default=5.0, alias="heartbeat_timeout")
    """A cluster whose heartbeat is older than this leaves the membership."""

    streams: int | None = Field(default=None, ge=1, le=64)
    """TCP connections that each rail opens to each other cluster. One carries little over a long way, as it waits for a
    round trip after every few megabytes. Default: what the topology's rates and round trips need, at most 16."""

    nccl: bool = False
    """Have NCCL carry the large messages of steps between clusters that both have it, for sites that InfiniBand or RoCE
    joins. Default off: TCP."""

    eager_bytes: Size = Field(default=16 * 2**20, alias="eager_size", ge=4096, le=2**30)
    """Has no effect any more, as messages of any size go out at once; accepted for recipes that have it."""

    min_clusters: int | None = Field(default=None, ge=1)
    """How many clusters must be left for the run to go on when others are lost. Default 1."""

    min_clusters_to_start: int | None = Field(default=None, ge=1)
    """How many clusters may begin when others have not come within `join_timeout`; those join when they come. Default
    all."""

    stale_experts: int | None = Field(default=None, ge=0)
    """How many steps old the experts of a lost cluster may be when it is back. If they are older, all clusters go back
    to the last checkpoint that they have together. Default: any age while the others train; at the start of a run a
    tenth of the steps done, at most 200."""

    adopt_after_s: Duration | None = Field(default=None, alias="adopt_after")
    """How long a cluster may be lost before the others save and start again, with the experts that it alone had shared
    out among them. They need a copy of these (`copy_share`), or its run directory beside theirs, unless all routed
    experts are frozen. Default: never."""

    copy_share: float | None = Field(default=None, ge=0, le=1)
    """Share of a link that copies of experts may take which only one cluster has: another one keeps them, in case that
    the first loses its disk. Default 0.1; 0, which is none, for a fleet on one machine."""

    max_retries: int = Field(default=3, ge=0)
    """How often in a row a failed step or merge is tried again before the run stops with its last checkpoint."""

    @model_validator(mode="before")
    @classmethod
    def _wait_for_a_store(cls, data: Any) -> Any:
        if not isinstance(data, Mapping) or cls.normalize(data).get("through") is None:
            return data
        return {**_THROUGH_A_STORE, **data}

    @model_validator(mode="after")
    def _connects(self) -> FabricConfig:
        if self.nccl and self.through is not None:
            raise FieldError(
                "nccl", "has no effect with `through`, where clusters do not connect to each other"
            )
        return self

    @model_validator(mode="after")
    def _chain(self) -> FabricConfig:
        chain = ("heartbeat_timeout", "exchange_timeout", "quorum_timeout", "join_timeout")
        for shorter, longer in pairwise(chain):
            low, high = getattr(self, f"{shorter}_s"), getattr(self, f"{longer}_s")
            if low >= high:
                raise FieldError(
                    shorter,
                    f"expected time-outs that grow along heartbeat < exchange < quorum < join, "
                    f"got {shorter} {format_duration(low)} and {longer} {format_duration(high)}",
                )
        return self
