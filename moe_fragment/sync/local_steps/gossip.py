"""Gossip averaging: every H steps, each cluster averages its trunk with a different partner.

Each sync is one stage of a butterfly exchange. A cluster sends one trunk's worth of data at any fleet size, and an
update reaches all C clusters after log2 C syncs. Replicas stay close but not equal, and there are no global weights.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from typing import Any

import torch

from moe_fragment.fabric import FAILED, OK
from moe_fragment.fabric.collectives import mixing_round
from moe_fragment.schema import ConfigError
from moe_fragment.settings.strategies import SyncKind
from moe_fragment.sync.catch_up import CatchUp
from moe_fragment.sync.cluster_health import ClusterHealth, HealthReport, find_exclusions
from moe_fragment.sync.data_assignment import DataAssignment, DataPlan
from moe_fragment.sync.local_steps.data import LocalStepsData
from moe_fragment.sync.local_steps.strategy import LocalStepsStrategy
from moe_fragment.sync.norms import SquareNorms
from moe_fragment.sync.protocol import INCOMPATIBLE_CHECKPOINT
from moe_fragment.sync.report import SyncReport
from moe_fragment.sync.sharded.device import compute_device
from moe_fragment.sync.sharded.exact_sum import ExactSum
from moe_fragment.sync.sharded.rail_vector import RailVector
from moe_fragment.sync.sharded.vector import ShardedVector
from moe_fragment.sync.state import Contains, Reader
from moe_fragment.sync.update_check import Exclusion, Fault, UpdateHistory


class MixingSync:
    """Periodically averages this cluster's trunk with that of one partner cluster.

    All methods are collective over the fleet. Averaging is skipped while any cluster has implausible trunk weights, so
    that they do not spread. Without global weights, a cluster's whole trunk is checked in place of its update.

    Args:
        every: the number of steps between syncs.
        masters: returns this rank's flattened fp32 master weights.
        publish: copies the master weights into the model.
        health: the cluster's health.
    """

    def __init__(
        self,
        vector: RailVector,
        *,
        every: int,
        masters: Callable[[], list[torch.Tensor]],
        publish: Callable[[], None],
        health: ClusterHealth | None = None,
    ) -> None:
        self._vector = ShardedVector(vector, compute_device(masters()))
        self._windows = ExactSum(self._vector, everywhere=True)
        self._fabric = vector.fabric
        self._every = every
        self._masters = masters
        self._publish = publish
        self._health = health or ClusterHealth()
        self._history = UpdateHistory()
        self.again = False
        """Whether the last sync failed and must be retried after the next step."""

    def after_step(self, step: int) -> list[SyncReport]:
        """Average with the next partner if a sync is due after `step`, counted from 1.

        Raises:
            FleetError: the rendezvous failed.
        """
        self._history.rate_sum += self._health.learning_rate
        if step % self._every and not self.again:
            return []
        fabric = self._fabric
        masters = self._masters()
        with fabric.commit_scope(step) as scope:
            mixed = self._vector.collect(masters, pinned=False)
            norms = SquareNorms(1, self._vector.device)
            for chunk in self._vector.chunks:
                norms.add(0, mixed[chunk.span].to(self._vector.device))
            trunk = self._history.measure(fabric, [*norms.totals(), 0.0], self._vector.size)
            verdict = scope.vote(OK, self._health.report(1.0, [trunk]))
            if verdict.outcome == OK and (exclusions := self._check(verdict.ballots)):
                self.again = False
                return [SyncReport(step, 0, "empty", captured=step).without(exclusions)]
            if verdict.outcome == OK:
                arguments = ("trunk", scope.present, step // self._every)
                self._windows.reduce(
                    fabric.group, mixed, lambda part: fabric.run_collective(mixing_round, part, *arguments)[0]
                )
                verdict = scope.vote()
        self.again = verdict.outcome == FAILED
        if self.again:
            reason = str(fabric.failure or "another cluster's transfer failed")
            return [SyncReport(step, 0, "failed", reason=reason)]
        self._vector.distribute(mixed, masters)
        self._publish()
        self._history.rate_sum = 0.0
        return [SyncReport(step, 0, "merged", contributors=verdict.present, captured=step)]

    def _check(self, reports: Mapping[int, HealthReport]) -> list[Exclusion]:
        exclusions = [
            replace(each, detail="its trunk is implausible or not finite")
            if each.fault == Fault.UPDATE
            else each
            for each in find_exclusions(reports, [list(reports)])
        ]
        self._health.record_verdict(self._fabric.cluster, exclusions)
        if not exclusions:
            self._history.accept([report.updates[0] for report in reports.values()])
        return exclusions


class GossipStrategy(LocalStepsStrategy):
    """Averages the trunk with one other cluster per sync, in the same order as a butterfly all-reduce."""

    can_reset_cluster = False

    def _build(self) -> CatchUp:
        layout = self.layout
        if len(layout.groups) > 1:
            raise ConfigError(
                "sync.rounds: gossip averaging (one partner cluster per sync) does not work with replicated experts; "
                "set sync.rounds to all"
            )
        self._sync = MixingSync(
            layout.vector(layout.groups[0].sizes),
            every=self._config.every,
            masters=layout.shards.masters,
            publish=layout.shards.publish_masters,
            health=layout.health,
        )
        return CatchUp(layout)

    def outer_steps(
        self, step: int, tokens: float, *, consumed: int | None = None, last: bool = False
    ) -> Iterator[SyncReport]:
        yield from self._sync.after_step(step)

    def assign_data(self, plan: DataPlan) -> DataAssignment:
        return LocalStepsData(self, plan)

    def describe_mismatch(self) -> str:
        has_peers = len(self.layout.fabric.contributing) > 1
        return "each cluster evaluated its own weights, and an export writes their mean" if has_peers else ""

    def fingerprint(self) -> dict[str, Any]:
        return {"pending sync retry": self._sync.again}

    def state_dict(self) -> dict[str, Any]:
        return super().state_dict() | {"again": [self._sync.again]}

    def load_state_dict(self, state: Mapping[str, Any], read: Reader, contains: Contains) -> str:
        if SyncKind.of_checkpoint(state) is not SyncKind.GOSSIP:
            raise ValueError(INCOMPATIBLE_CHECKPOINT)
        (self._sync.again,) = state["again"]
        return ""
