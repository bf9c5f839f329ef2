"""The strategy whose clusters push updates to a parameter server without waiting for each other.

Gradients are scaled and clipped as with any local steps. The clusters have no common step: each saves on its own timer,
and they meet only at the start, at evaluations, when the fleet's members change, and at the end.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from moe_fragment.settings.strategies import SyncKind
from moe_fragment.sync.asynchronous.client import AsynchronousSync
from moe_fragment.sync.asynchronous.data import AsyncDataAssignment
from moe_fragment.sync.asynchronous.syncer import Policy
from moe_fragment.sync.catch_up import CatchUp
from moe_fragment.sync.data_assignment import DataAssignment, DataPlan
from moe_fragment.sync.local_steps.strategy import LocalStepsStrategy
from moe_fragment.sync.protocol import INCOMPATIBLE_CHECKPOINT, Rebuild
from moe_fragment.sync.replicas import ReplicaLayout
from moe_fragment.sync.report import SyncReport
from moe_fragment.sync.state import Contains, Reader, StoredPiece


class AsyncStrategy(LocalStepsStrategy):
    """Decoupled DiLoCo, and the parameter server with bounded staleness."""

    has_common_step = False
    resumes_local_progress = False  # the parameter server may already have received it

    def _build(self) -> CatchUp:
        config = self._config
        layout = self.layout
        options = config.traits.options
        policy = Policy(
            self._outer,
            quorum=config.quorum,
            grace=config.grace if "grace" in options else 0.0,
            overlap=config.overlap,
            merge=config.merge if "merge" in options else "average",
            staleness=config.staleness if "staleness" in options else None,
        )
        self.client = AsynchronousSync(
            self._fragment_vectors(self._single_group()),
            policy,
            every=config.every,
            by_pace=config.scale_interval_by_speed,
            masters=layout.shards.masters,
            publish=layout.shards.publish_masters,
            codec=layout.build_codec(config),
            error_feedback=config.error_feedback,
            health=layout.health,
        )
        return AsyncCatchUp(layout, self.client)

    def outer_steps(
        self, step: int, tokens: float, *, consumed: int | None = None, last: bool = False
    ) -> Iterator[SyncReport]:
        reports = self.client.after_step(step, tokens, read=consumed, last=last)
        if any(self.layout.fabric.cluster in report.poisoned for report in reports):
            self.layout.shards.reset_moments()
        yield from reports

    def confirms_step(self, reports: Sequence[SyncReport]) -> bool:
        return False

    def averages_router_biases(self, step: int, reports: Sequence[SyncReport]) -> bool:
        return False

    def assign_data(self, plan: DataPlan) -> DataAssignment:
        return AsyncDataAssignment(self.layout, plan, self.client)

    @property
    def ended(self) -> bool:
        return self.client.ended

    @property
    def must_restart(self) -> bool:
        return self.layout.fabric.has_new_quorum

    def start(self, step: int) -> None:
        self.client.begin(step)

    def rendezvous(self, step: int) -> tuple[int, tuple[int, ...]]:
        return self.layout.fabric.rendezvous(step, apart=True)

    def barrier(self, step: int, *, last: bool) -> bool:
        return self.client.barrier(step, last=last)

    def steps_before_stop(self, step: int) -> int:
        return 0

    def close(self) -> None:
        self.client.close()

    def describe_mismatch(self) -> str:
        if self.ended:
            return ""
        return "asynchronous clusters evaluate their own weights, and an export writes the global ones"

    def state_dict(self) -> dict[str, Any]:
        return super().state_dict() | {"pushed": self.client.metadata()}

    def state_tensors(self) -> Iterator[StoredPiece]:
        return self.client.state()

    def load_state_dict(self, state: Mapping[str, Any], read: Reader, contains: Contains) -> str:
        if SyncKind.of_checkpoint(state) is not SyncKind.ASYNCHRONOUS:
            raise ValueError(INCOMPATIBLE_CHECKPOINT)
        self.client.restore(read, state["pushed"], holds=contains)
        return self.client.describe_reset()

    def adapt_state_dict(self, state: dict[str, Any], rebuild: Rebuild) -> dict[str, Any]:
        """Drop the local updates, including one that still awaits the parameter server's reply."""
        if (pushed := state["pushed"]) is None:
            return state
        fragments = [{**fragment, "tokens": 0.0, "steps": 0} for fragment in pushed["fragments"]]
        return {**state, "pushed": {**pushed, "fragments": fragments, "outstanding": None}}


class AsyncCatchUp(CatchUp):
    """Discards a returning cluster's unsynced updates. `SyncStrategy.start` then sends it the global weights."""

    is_live = True

    def __init__(self, layout: ReplicaLayout, client: AsynchronousSync) -> None:
        super().__init__(layout)
        self._client = client

    def start(self, newcomers: Sequence[int], step: int, metadata: Any) -> None:
        if self._fabric.cluster in newcomers:
            self._client.discard_local_updates()
