"""Connects the data ledger to asynchronous training, in which the clusters have no common step.

Whenever the parameter server restarts, the clusters exchange their copies of the ledger and their positions, and derive
a new `AsyncPlan` from them. The final sync does the same with the numbers that are attached to its votes.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from pydantic import TypeAdapter

from moe_fragment.data.async_plan import AsyncPlan, MergedPositions
from moe_fragment.data.data_state import DataState
from moe_fragment.data.ledger import LocalSteps
from moe_fragment.fabric import FleetError
from moe_fragment.sync.asynchronous.client import AsynchronousSync
from moe_fragment.sync.data_assignment import DataAssignment, DataPlan
from moe_fragment.sync.data_votes import DataVotes
from moe_fragment.sync.replicas import ReplicaLayout
from moe_fragment.sync.report import SyncReport

_DISCARDED = -1
"""The `LocalSteps.last_applied` of a cluster that has returned to the global weights since the last agreement."""


@dataclass
class _Offer:
    """What one cluster contributes to an agreement."""

    cluster: str
    step: int
    can_end: bool
    """Whether the cluster can still run the final sync without another step."""
    consumed: int
    state: DataState | None
    """None for a cluster that is joining."""

    @property
    def plan_number(self) -> int:
        return self.state.async_plan.number if self.state and self.state.async_plan else 0


_OFFERS = TypeAdapter(list[_Offer])


class AsyncDataAssignment(DataAssignment):
    """The data assignment of asynchronous strategies. `resume`, `join` and `agree` must follow `SyncStrategy.start`."""

    _has_positions_at_start = True

    def __init__(self, layout: ReplicaLayout, plan: DataPlan, client: AsynchronousSync) -> None:
        super().__init__(layout.fabric, plan, lockstep=False)
        self._client = client
        self._votes = DataVotes(layout, self._parts)

    def resume(self) -> None:
        state = self._saved_state()
        if self._progress.data_state:
            offers = self._exchange(state, can_end=True)
        else:
            state.local = LocalSteps()
            offers = [_Offer(name, 0, True, 0, state) for name in self._names(self._fabric.present)]
        self._attach(self._settle(offers))
        self._assign(offers)

    def join(self, members: Collection[int], newcomers: Collection[int]) -> None:
        offers = self._exchange(None, can_end=True)
        self._attach(self._settle(offers))
        self._assign(offers)

    def admit(self, members: Collection[int], newcomers: Collection[int]) -> None:
        """Do nothing, because `agree` follows."""

    def agree(self) -> None:
        try:
            offers = self._exchange(self.state, can_end=self._progress.step == self._progress.last_step)
        except FleetError:
            self._request_agreement()
            return
        self.needs_agreement = False
        self._settle(offers)
        self._assign(offers)
        self.before_syncs()

    @property
    def position(self) -> int:
        return self._local.last_applied

    def record_step(self, contributors: Collection[int], *, is_applied: bool) -> None:
        count = self.shares[self._fabric.cluster]
        self._end_step()
        self._async_plan.seek(self.state.ledger, self._progress.step)
        if count:
            self._local.record(self._async_plan.positions[self._name], count, is_applied=is_applied)
        self._publish(is_merged=False)

    def before_syncs(self) -> None:
        self._votes.attach(self._progress.step, 0, self._local)

    def record_syncs(self, syncs: Sequence[SyncReport], *, is_final: bool) -> None:
        if not syncs:
            return
        if is_final and self._client.ended:
            self._record_final_sync(syncs)
        else:
            self.state.ledger.merge(self._merged_positions().in_all)
            if any(self._fabric.cluster in sync.poisoned for sync in syncs):
                self._local = LocalSteps(last_applied=_DISCARDED)
                self._request_agreement()
        self._publish(is_merged=any(sync.outcome == "merged" for sync in syncs))

    def rebalance(self) -> str:
        """Keep the shares, because no cluster waits for another."""
        return ""

    @property
    def _async_plan(self) -> AsyncPlan:
        assert self.state.async_plan is not None
        return self.state.async_plan

    def _request_agreement(self) -> None:
        self.needs_agreement = True
        self._fabric.request_rendezvous()

    def _merged_positions(self) -> MergedPositions:
        names = self._fabric.names
        columns = [*zip(*self._client.merged_positions_by_part(), strict=True)]
        return MergedPositions(
            in_all=dict(zip(names, map(min, columns), strict=True)),
            in_any=dict(zip(names, map(max, columns), strict=True)),
        )

    def _exchange(self, state: DataState | None, *, can_end: bool) -> list[_Offer]:
        own: dict[str, Any] = vars(
            _Offer(self._name, self._progress.step, can_end, self._progress.consumed, None)
        )
        own["state"] = state and state.to_json()
        return _OFFERS.validate_python(self._fabric.gather("data state", own))

    def _settle(self, offers: Sequence[_Offer]) -> DataState:
        """Adopt the newest state, and return the samples that no weights contain. Collective over the cluster."""
        running = {offer.cluster: offer.state for offer in offers if offer.state is not None}
        if not running:
            raise FleetError("the clusters that were training have left; restart this cluster to resume")
        newest = max(
            (offer for offer in offers if offer.cluster in running), key=lambda each: each.plan_number
        )
        state = running[newest.cluster]
        reports = {name: other.local for name, other in running.items() if other.local is not None}
        numbers = {offer.cluster: offer.plan_number for offer in offers}
        merged = self._merged_positions()
        if state.async_plan is None:  # a new run, or a checkpoint of an earlier release
            read = {offer.cluster: offer.consumed for offer in offers}
            reports = {name: LocalSteps(last_applied=read[name]) for name in reports}
            if self._client.ended:
                final = {**merged.in_any, **state.ledger.read, **read}
                merged = MergedPositions(final, final)
            state.async_plan = AsyncPlan.from_positions(state.ledger, reports, merged)
        plan = state.async_plan
        survivors = {
            name: local
            for name, local in reports.items()
            if plan.keeps_progress(name, local, numbers[name], merged)
        }
        plan.settle(state.ledger, survivors, merged)
        if self._name not in survivors:
            self._client.discard_local_progress()
        for name, share in self._plan.nominal.items():
            state.planned[name] = state.planned.get(name, 0) + (self._progress.step - newest.step) * share
        self.state = state
        return state

    def _assign(self, offers: Sequence[_Offer]) -> None:
        least = max(offer.step + (not offer.can_end) for offer in offers)
        self._begin_plan({offer.cluster: offer.step for offer in offers}, least)
        self._publish(is_merged=False)

    def _begin_plan(self, starts: Mapping[str, int], least: int) -> None:
        state = self.state
        plan = self._async_plan
        shares = self._plan.shares([*map(self._fabric.names.index, starts)])
        plan.assign(state.ledger, shares, starts, state.planned_steps if state.ledger.end is None else least)
        plan.seek(state.ledger, self._progress.step)
        self._local = LocalSteps(last_applied=plan.positions[self._name])

    def _record_final_sync(self, syncs: Sequence[SyncReport]) -> None:
        """Merge what the final average contains. The run continues if that leaves samples to train."""
        step = self._progress.step
        ledger = self.state.ledger
        result = self._votes.result(step, syncs)
        survivors = {name: local for name, local in result.reports.items() if name not in result.discarded}
        self._async_plan.settle(ledger, survivors, self._merged_positions())
        ledger.merge({name: local.last_applied for name, local in survivors.items()})
        ledger.stop_if_stalled(result.reports)
        self._begin_plan(dict.fromkeys(self._names(self._votes.readers), step), step)
        if self._async_plan.last_step > step:
            self._request_agreement()  # the parameter server has stopped
        else:
            self.state.finish()
