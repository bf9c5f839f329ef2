"""Simulates training steps: micro-batches, gradient reduction, the vote to apply the step, optimizer and outer sync."""

from __future__ import annotations

import math
from collections import deque
from dataclasses import replace
from typing import NamedTuple

import numpy as np

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.frozen_replicas import refresh_bytes, refresh_steps
from moe_fragment.planning.fleet import Fleet
from moe_fragment.planning.job import Job
from moe_fragment.planning.simulator.delayed_wgrad import DelayedWgrad, without_wgrad
from moe_fragment.planning.simulator.fast import FastEngine
from moe_fragment.planning.simulator.forward_backward_overlap import overlap_passes
from moe_fragment.planning.simulator.links import Links, Messages, ticks
from moe_fragment.planning.simulator.overlapped_reduce import lead_s, remainder_s
from moe_fragment.planning.simulator.passes import passes
from moe_fragment.planning.simulator.pipeline import PipelineEngine
from moe_fragment.planning.simulator.reference import ReferenceEngine
from moe_fragment.planning.simulator.reference_pass import reference_pass
from moe_fragment.planning.simulator.sync import payloads, push_bytes, send_schedule
from moe_fragment.planning.simulator.sync_work import blocking_work_s, work_s
from moe_fragment.planning.simulator.trace import Trace
from moe_fragment.planning.simulator.traffic import LayerTraffic, traffic_of

COMMIT_VOTE_BYTES = 40
"""Bytes per rail of a commit vote, the message by which clusters agree to apply a step (a status and four numbers)."""
_MAX_REFRESH_DELAY = 25
"""Longest simulated delay of a replica update, in steps. A longer one only postpones the steady state."""
_WGRAD_SPAN = "experts: weight gradients"


class StepState(NamedTuple):
    """A snapshot of the simulator's cumulative counters."""

    now: np.ndarray
    """The clock of each cluster."""
    sent: np.ndarray
    """Bytes sent, indexed by [source, target]."""
    waits: dict[str, float]
    """Seconds spent waiting, by cause."""


class Simulator:
    """Simulates a training configuration step by step, tracking each cluster's clock and each link's queue.

    Args:
        trace: records a span for every event.
        plain: simulate every event instead of skipping repetitions. Implied by `trace`.
    """

    def __init__(
        self, job: Job, fleet: Fleet, candidate: Candidate, trace: Trace | None = None, *, plain: bool = False
    ) -> None:
        self.job = job
        self.fleet = fleet
        self.candidate = candidate
        self.traffic: LayerTraffic = traffic_of(job, fleet, candidate)
        self.links = Links(fleet, trace)
        self.now = np.zeros(len(fleet.sites))
        self.due: dict[int, list[np.ndarray]] = {}
        """Maps a step to the arrival times of the background transfers that must complete by its end."""
        self.waits = {"exchange": 0.0, "sync": 0.0, "meeting": 0.0, "local": 0.0}
        """Seconds spent waiting by cause, averaged over clusters and stages. `meeting` is commit votes."""
        self._skips_repeats = not plain and trace is None
        self._engines = {
            exchanges: self._engine(exchanges) for exchanges in {False, candidate.uses_remote_experts}
        }
        self._reference_passes = {
            exchanges: reference_pass(job, fleet, candidate, exchanges=exchanges)
            for exchanges in (self._engines if job.dpo else ())
        }
        self._delayed = {
            exchanges: DelayedWgrad(self.traffic, candidate, fleet, exchanges=exchanges)
            for exchanges in (self._engines if candidate.delay_wgrad else ())
        }
        self._lead_s = {
            exchanges: lead_s(
                job,
                [stage["B"] for stage in passes(self.traffic, candidate, self.links, exchanges=exchanges)],
            )
            for exchanges in (self._engines if candidate.overlap_grad_reduce else ())
        }
        self._remainder_s = remainder_s(job, candidate, self.links) if candidate.overlap_grad_reduce else 0.0
        self._send_schedule = send_schedule(candidate)
        self._cache: dict[tuple[object, ...], tuple[np.ndarray, np.ndarray, np.ndarray, float]] = {}
        self._vote = self.links.messages(float(COMMIT_VOTE_BYTES * self.links.rails))
        count = candidate.fragments if candidate.has_local_steps else 1
        fragments = [size / count for size in self.traffic.domains]
        if candidate.overlaps_interval:
            fragments = [sum(fragments)]
        self._parts = [
            [self.links.messages(payload) for payload in payloads(candidate, part, len(self.now))]
            for part in fragments
        ]
        """For each separately synced group (trunk, replicated experts), the exchanges that reduce one fragment."""
        self._work_s = [work_s(candidate, part, fleet) for part in fragments]
        """Compute time to sync one fragment of each parameter group (trunk, replicated experts). The simulator
        places all of it before the transfer, although in training some of it follows the transfer."""
        updates = refresh_bytes(job, candidate)
        self.refresh_delay = 0
        """Steps after which clusters wait for an update of their frozen replicas; 0 if they never wait."""
        if updates.any() and not candidate.mode.sync.asynchronous:
            self.refresh_delay = min(math.ceil(refresh_steps(job, candidate) / 4), _MAX_REFRESH_DELAY)
        self._update = self.links.messages(updates)
        self._update_arrivals = deque([self.now] * self.refresh_delay)

    def view(self) -> bytes:
        """Return a key for detecting when the simulation starts to repeat itself.

        The key encodes the clusters' clocks, the link queues and the transfers in flight, relative to the current time.
        Two states with equal keys evolve identically.
        """
        first = float(self.now.min())
        pending = (*self.due.values(), list(self._update_arrivals))
        in_flight = (ticks(np.maximum(0.0, arrival - first)) for due in pending for arrival in due)
        return b"".join((ticks(self.now - first), self.links.relative(first), *in_flight))

    def state(self) -> StepState:
        """Return a snapshot of the clocks and the byte and wait counters."""
        return StepState(self.now, self.links.sent.copy(), dict(self.waits))

    def repeat(self, since: StepState, times: int) -> None:
        """Fast-forward through a part of the simulation that repeats.

        One repetition is everything that has happened after the snapshot `since`. The clocks and counters advance by
        `times` more repetitions, without simulating their steps.
        """
        later = times * (self.now - since.now)
        self.now = self.now + later
        if (
            self.candidate.mode.steps_in_lockstep
        ):  # Clusters in lockstep advance equally, and so do their queues.
            self.links.free[0] = self.links.free[0] + later.max()
        self.links.sent += times * (self.links.sent - since.sent)
        for cause, seconds in since.waits.items():
            self.waits[cause] += times * (self.waits[cause] - seconds)

    def _engine(self, exchanges: bool) -> list[ReferenceEngine | FastEngine] | PipelineEngine:
        traffic = self.traffic
        batches = self.candidate.micro_batches
        links = self.links
        if self.candidate.delay_wgrad:
            traffic = without_wgrad(traffic)
        stages = passes(traffic, self.candidate, links, exchanges=exchanges)
        if self.candidate.mode.splits_layers:
            return PipelineEngine(stages, self.candidate, links, traffic)
        runs = [(stages, batches)]
        if self.candidate.overlaps_passes and exchanges:
            whole = passes(traffic, replace(self.candidate, interleave=1), links, exchanges=True)[0]
            runs = [([overlap_passes(whole, self.candidate.interleave)], batches - 1), (stages, 1)]
        if not self._skips_repeats:
            return [ReferenceEngine(*run, links, traffic.hop_s, links.trace) for run in runs]
        return [FastEngine(*run, links, traffic.hop_s) for run in runs]

    def exchanges(self, index: int) -> bool:
        """Return whether clusters use each other's experts in training step `index`."""
        return self.candidate.uses_remote_experts and index % self.candidate.exchange_every == 0

    def sync_free_steps(self, index: int, end: int) -> int:
        """Count the steps from `index` until the next step that starts or awaits an outer sync.

        Only steps before `end` are counted.

        Clusters may also keep read-only copies of each other's experts, which are refreshed in every step. If training
        waits for these refreshes, no step is free of synchronization and the result is 0.
        """
        if self.refresh_delay:
            return 0
        every = self.candidate.every
        events = [every * ((index - after) // every + 1) + after for after in self._send_schedule]
        return max(0, min([end, *(done - 1 for done in (*events, *self.due))]) - index)

    def step(self, index: int) -> None:
        """Run step ``index``, counted from 0."""
        if self.job.dpo:
            self._run_reference_pass(self.exchanges(index))
        begun = self.now
        self._micro_batches(self.exchanges(index))
        left_s = self._run_delayed_wgrad(self.exchanges(index), begun)
        before = self.now
        self.now = self.now + self.traffic.local_s
        self._record_wait("local", before)
        # The all-to-alls inside a cluster are part of the passes, so the clocks already include them.
        self.waits["local"] += float(self.traffic.step_experts_s.mean())
        before = self.now + left_s
        if self.candidate.delay_wgrad and self.links.trace is not None:
            self.links.trace.work(_WGRAD_SPAN, 0, self.now, before)
        if not self.candidate.has_local_steps:
            for domain, (messages, work) in enumerate(zip(self._parts, self._work_s, strict=True)):
                self.now = self.now + work
                if self.candidate.overlap_grad_reduce and not domain:
                    self._reduce_overlapped(
                        messages, self._lead_s[self.exchanges(index)] + self.traffic.local_s
                    )
                else:
                    self._reduce(messages)
                self.now = np.maximum(self.now, before + self._work_s[0])
        self.now = np.maximum(self.now, before)
        self._record_wait("sync", before)
        if self.candidate.mode.steps_in_lockstep:
            self._commit_vote()
        before = self.now
        self.now = self.now + self.traffic.optimizer_s
        self._record_span("optimizer", before)
        before = self.now
        voted_s = self.waits["meeting"]
        if self.candidate.overlaps_interval:
            self._sync_overlapped(index + 1)
        elif self.candidate.mode.has_outer_steps:
            self._sync(index + 1)
        elif self.candidate.mode.sync.asynchronous:
            self._push(index + 1)
        if self.refresh_delay:
            self._update_arrivals.append(
                self.links.exchange(self.now, self._update, "replica update", side=True)
            )
            self.now = np.maximum(self.now, self._update_arrivals.popleft())
        self._record_wait("sync", before)
        self.waits["sync"] -= self.waits["meeting"] - voted_s  # Commit votes are already counted.

    def _run_reference_pass(self, exchanges: bool) -> None:
        cost = self._reference_passes[exchanges]
        before = self.now
        self.now = before + cost.compute_s + cost.wait_s
        self.links.sent += cost.sent
        self.waits["exchange"] += cost.wait_s
        self._record_span("reference model: forward", before)

    def _commit_vote(self) -> None:
        """Simulate the vote to apply a step: each cluster sends its status to all peers and awaits theirs."""
        before = self.now
        self.now = self.links.exchange(self.now, self._vote, "commit vote")
        self._record_wait("meeting", before)

    def _micro_batches(self, exchanges: bool) -> None:
        """Simulate the forward and backward passes of one step, with caching.

        An earlier step's result is reused if that step started in the same state. The state consists of the time
        offsets between clusters and the backlog on each link.

        `exchanges` is whether the step uses experts on other clusters.
        """
        first = float(self.now.min())
        links = self.links
        # With local routing, the result depends on neither the other clusters' clocks nor the links.
        is_local = not exchanges and not self.candidate.mode.splits_layers
        key = (exchanges,) if is_local else (exchanges, ticks(self.now - first), links.relative(first))
        cached = self._cache.get(key) if self._skips_repeats else None
        if cached is None:
            begun = self.now
            sent = links.sent.copy()
            queue = links.free[0]
            links.free[0] = queue.copy()
            self.now, waited = self._run(exchanges)
            cached = self.now - begun, links.free[0] - first, links.sent - sent, waited
            self._cache[key] = cached
        else:
            passed, free, sent, waited = cached
            self.now = self.now + passed
            links.sent += sent
            if not is_local:
                links.free[0] = first + free
        self.waits["exchange"] += cached[3] / len(self.traffic.layers)

    def _run_delayed_wgrad(self, exchanges: bool, begun: np.ndarray) -> np.ndarray | float:
        """Simulate the computation of expert weight gradients that were delayed to fill communication waits.

        `begun` is the time at which each cluster started the step. `exchanges` is whether the step uses experts on
        other clusters. Returns the seconds of this computation that remain on each cluster after backward.
        """
        if not self.candidate.delay_wgrad:
            return 0.0
        before = self.now
        filled_s, on_top_s, left_s = self._delayed[exchanges].split(before - begun)
        self.waits["exchange"] -= float(filled_s.mean())
        self.now = before + on_top_s
        self._record_span(_WGRAD_SPAN, before)
        return left_s

    def _run(self, exchanges: bool) -> tuple[np.ndarray, float]:
        """Simulate the forward and backward passes of a step's micro-batches.

        `exchanges` is whether the step uses experts on other clusters. Returns each cluster's finish time, and the
        seconds spent waiting for transfers between clusters. The waiting time is summed over pipeline stages.
        """
        engine = self._engines[exchanges]
        if isinstance(engine, PipelineEngine):
            return engine.run(self.now)
        now = self.now
        waits = 0.0
        for phase in engine:
            phase.waits = 0.0
            now = phase.run(now)
            waits += phase.waits
        return now, waits if exchanges else 0.0

    def _reduce(self, exchanges: list[Messages], *, side: bool = False) -> np.ndarray:
        """Simulate an all-reduce between clusters, and return the time at which each cluster finishes.

        `exchanges` holds the messages of each communication round. If `side` is true, the all-reduce runs in the
        background and does not advance the clusters' simulated clocks.
        """
        starts = self.now
        for messages in exchanges:
            starts = self.links.exchange(starts, messages, "trunk sync", side=side)
        if not side:
            self.now = starts
        return starts

    def _reduce_overlapped(self, exchanges: list[Messages], ago_s: np.ndarray) -> None:
        """Simulate a gradient all-reduce that overlaps with the backward pass.

        `exchanges` holds the messages of each communication round. `ago_s` says for how many seconds the links
        have been free for it. The simulated clocks advance to the end of the all-reduce.
        """
        soonest = self.now + self._remainder_s
        self.now = self.now - ago_s
        self.links.free[0] = np.minimum(self.links.free[0], self.now[:, None])
        self.now = np.maximum(self._reduce(exchanges), soonest)

    def _wait_for_due(self, done: int) -> None:
        """Simulate waiting for background weight syncs that have reached their deadline.

        A sync may overlap with only a fixed number of training steps. `done` is the number of steps completed so far.
        """
        for due in [due for due in self.due if due <= done]:
            for arrival in self.due.pop(due):
                self.now = np.maximum(self.now, arrival)
                if self.candidate.mode.has_outer_steps:
                    self._commit_vote()

    def _add_due(self, due: int, arrival: np.ndarray) -> None:
        self.due.setdefault(due, []).append(arrival)

    def _sync(self, done: int) -> None:
        self._wait_for_due(done)
        for _ in range(self._send_schedule[done % self.candidate.every]):
            for messages, work in zip(self._parts, self._work_s, strict=True):
                self.now = self.now + work
                self._commit_vote()
                if self.candidate.overlap:
                    self._add_due(done + self.candidate.overlap, self._reduce(messages, side=True))
                else:
                    self._reduce(messages)
                    self._commit_vote()

    def _sync_overlapped(self, done: int) -> None:
        """Simulate the one vote that ends a sync and begins the next, which then runs for a whole interval."""
        every = self.candidate.every
        if done % every:
            return
        for arrival in self.due.pop(done, ()):
            self.now = np.maximum(self.now, arrival)
        blocking_s = blocking_work_s(self.candidate, sum(self.traffic.domains), self.fleet)
        self.now = self.now + blocking_s
        self._commit_vote()
        arrival = self.now + self._work_s[0] - blocking_s
        for messages in self._parts[0]:
            arrival = self.links.exchange(arrival, messages, "trunk sync", side=True)
        self._add_due(done + every, arrival)

    def _push(self, done: int) -> None:
        """Simulate an asynchronous sync after `done` steps.

        Each cluster sends its update to the parameter server on cluster 0, which replies immediately.
        """
        self._wait_for_due(done)
        delay = self.candidate.overlap if self.candidate.mode.sync.uses_fragments else self.candidate.every
        size = sum(self.traffic.domains) / self.candidate.fragments
        up, down = push_bytes(self.candidate, size, self.links.rails)
        others = len(self.now) - 1
        for _ in range(self._send_schedule[done % self.candidate.every]):
            self.now = self.now + sum(self._work_s)
            arrival = self.now.copy()
            for cluster in range(1, others + 1):
                concurrent = tuple(other for other in range(1, others + 1) if other != cluster)
                received_s = self.links.send(arrival[cluster], (cluster, 0), up, "push", side=True)
                arrival[cluster] = self.links.send(
                    received_s, (0, cluster), down, "reply", side=True, concurrent=concurrent
                )
            self._add_due(done + delay, arrival)
        self._wait_for_due(done)

    def _record_wait(self, cause: str, before: np.ndarray) -> None:
        self.waits[cause] += float((self.now - before).mean())
        self._record_span(cause, before)

    def _record_span(self, cause: str, before: np.ndarray) -> None:
        """Add an activity to each cluster's timeline, if tracing is enabled.

        `cause` names the activity. `before` holds each cluster's start time. The activity ends at the cluster's current
        simulated time.
        """
        if self.links.trace is not None:
            self.links.trace.work("commit vote" if cause == "meeting" else cause, 0, before, self.now)


VERDICT_BYTES = COMMIT_VOTE_BYTES  # Released name.
