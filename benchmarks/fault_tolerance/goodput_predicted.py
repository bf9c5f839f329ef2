"""The planner's and the simulator's predictions for the goodput benchmark. This module measures nothing."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property

from benchmarks.fault_tolerance.goodput_fleet import SAVE_EVERY, Away
from benchmarks.fleet import NAMES
from moe_fragment.planning import Absence, Job, predict, replay
from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.availability import elastic_goodput, restart_goodput
from moe_fragment.planning.fleet import Fleet, Path, Site

SEQUENCE = 32
MODEL = {
    "hidden_size": 32,
    "num_layers": 2,
    "num_heads": 4,
    "num_kv_heads": 2,
    "head_dim": 32,
    "vocab_size": 259,
    "num_experts": 8,
    "top_k": 2,
    "moe_intermediate_size": 32,
    "qk_norm": "per_head",
}
LOOPBACK = Path(bytes_per_s=1e9, one_way_s=0.0)


@dataclass(frozen=True, kw_only=True)
class Asked:
    """The measured inputs of a goodput prediction."""

    clusters: int
    batch: int
    """Sequences per step of the fleet."""
    every: int
    """The DiLoCo sync interval in steps; 1 means gradient all-reduce."""
    step_s: float
    seconds: float
    absences: Sequence[Away]
    starts_s: Sequence[float]
    """The time from the end of each outage until the cluster completed a step."""
    all_stop: bool

    @cached_property
    def spans(self) -> list[Absence]:
        """The periods from each failure until the cluster was ready, excluding its wait to be admitted."""
        waited = 0.0 if self.all_stop else 0.5 if self.every == 1 else self.every / 2
        result = []
        for away, start_s in zip(self.absences, self.starts_s, strict=True):
            ready_s = away.until_s + max(0.0, start_s - (1 + waited) * self.step_s)
            result.append(
                Absence(
                    site=away.cluster, from_s=away.from_s, until_s=min(ready_s, self.seconds + self.step_s)
                )
            )
        return result

    @property
    def job(self) -> Job:
        """The planner's description of the training job."""
        given = {"model": MODEL, "sequence_length": SEQUENCE, "batch": self.batch, "dtype": "fp32"}
        return Job.model_validate(given | {"activation_checkpointing": False, "checkpoint_every": SAVE_EVERY})

    @property
    def way(self) -> Candidate:
        """The planner's description of the sync strategy and expert placement."""
        batches = (self.batch // self.clusters,) * self.clusters
        if self.every > 1:
            return Candidate(
                strategy="diloco",
                every=self.every,
                batches=batches,
                pinned=(0,) * self.clusters,
                replicated=8,
                exchange="local",
            )
        pinned = tuple(8 // self.clusters + (index < 8 % self.clusters) for index in range(self.clusters))
        return Candidate(strategy="allreduce", batches=batches, pinned=pinned)

    def away_s(self, cluster: int) -> list[float]:
        """Return the duration of each of a cluster's outages, merging those that overlap."""
        spans: list[tuple[float, float]] = []
        for away in self.spans:
            if away.site == cluster:
                begun_s = spans.pop()[0] if spans and away.from_s <= spans[-1][1] else away.from_s
                spans.append((begun_s, min(away.until_s, self.seconds)))
        return [end_s - begin_s for begin_s, end_s in spans]

    @property
    def fleet(self) -> Fleet:
        """The planner's description of the fleet, with the measured step times and failure rates."""
        tokens = self.batch // self.clusters * SEQUENCE
        away_s = [self.away_s(cluster) for cluster in range(self.clusters)]
        sites = []
        for name, own_s in zip(NAMES, away_s, strict=False):
            idle_s = sum(map(sum, away_s)) if self.all_stop else sum(own_s)
            site = Site(
                name=name,
                ranks=1,
                accelerator="cpu",
                flops=1e10,
                flops_source="given",
                step_s_per_token=self.step_s / tokens,
                interruptions_per_hour=3600 * len(own_s) / max(self.step_s, self.seconds - idle_s),
                recovery_s=sum(own_s) / max(1, len(own_s)),
            )
            sites.append(site)
        pairs = itertools.permutations(range(self.clusters), 2)
        return Fleet(sites=tuple(sites), paths=dict.fromkeys(pairs, LOOPBACK))


def simulated(asked: Asked) -> float:
    """Return the goodput that the simulator predicts."""
    least = asked.clusters if asked.all_stop else 1
    result = replay(asked.job, asked.fleet, asked.way, asked.spans, seconds=asked.seconds, min_clusters=least)
    return result.goodput


def formula(asked: Asked) -> float:
    """Return the goodput that the closed-form model predicts."""
    fleet, way = asked.fleet, asked.way
    step_s = predict(asked.job, fleet, way).step_s
    return (
        restart_goodput(fleet, step_s, SAVE_EVERY) if asked.all_stop else elastic_goodput(fleet, way, step_s)
    )
