"""One step after the other: micro-batches through stages, trunk sync or pushes, verdict."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.fleet import Fleet
from moe_fragment.planning.job import Job
from moe_fragment.planning.simulator.compatibility import ASYNCHRONOUS, GRADIENT, PARAMETER
from moe_fragment.planning.simulator.delayed_wgrad import DelayedWgrad, without_wgrad
from moe_fragment.planning.simulator.fast import FastEngine
from moe_fragment.planning.simulator.forward_backward_overlap import SequentialEngine, overlap_passes
from moe_fragment.planning.simulator.links import Links, Messages, ticks
from moe_fragment.planning.simulator.overlapped_reduce import lead_s, remainder_s
from moe_fragment.planning.simulator.passes import passes
from moe_fragment.planning.simulator.pipeline import PipelineEngine
from moe_fragment.planning.simulator.reference import ReferenceEngine
from moe_fragment.planning.simulator.sync import payloads, push_bytes, send_schedule, work_s
from moe_fragment.planning.simulator.trace import Trace
from moe_fragment.planning.simulator.traffic import LayerTraffic, traffic_of
from moe_fragment.settings.strategies import STRATEGIES

COMMIT_VOTE_BYTES = 40
"""Size of a verdict, per rail: how it went, and four numbers."""
_WGRAD_SPAN = "experts: backward of parameters"


class StepState(NamedTuple):
    """What is counted while steps go by."""

    now: np.ndarray
    """[C] clocks."""
    sent: np.ndarray
    """[C, C] bytes."""
    waits: dict[str, float]
    """Seconds by what was waited for."""


class Simulator:
    """State of a fleet that trains: clocks of clusters, queues of links.

    Args:
        job: what is trained.
        fleet: on what.
        candidate: how.
        trace: gets a span per event; None for none.
        plain: run every event of every step, as a trace does.

    Raises:
        FieldError: the candidate does not fit the job or the fleet.
    """

    def __init__(
        self, job: Job, fleet: Fleet, candidate: Candidate, trace: Trace | None = None, *, plain: bool = False
    ) -> None:
        self.job, self.fleet, self.candidate = job, fleet, candidate
        self.traffic: LayerTraffic = traffic_of(job, fleet, candidate)
        self.links = Links(fleet, trace)
        self.now = np.zeros(len(fleet.sites))
        self.due: dict[int, list[np.ndarray]] = {}
        """Step at whose end vectors are to be there, and when each arrives."""
        self.waits = {"exchange": 0.0, "sync": 0.0, "meeting": 0.0, "local": 0.0}
        """Seconds of the mean cluster (and stage), by what it waited for."""
        self.drifts = candidate.exchange == "local" and candidate.strategy in (*PARAMETER, *ASYNCHRONOUS)
        """Whether clusters take steps without a word to each other."""
        self._engines = {
            exchanges: self._engine(exchanges, trace, plain=plain or trace is not None)
            for exchanges in {False, candidate.exchange != "local"}
        }
        self._put_off = {
            exchanges: DelayedWgrad(self.traffic, candidate, fleet, exchanges=exchanges)
            for exchanges in (self._engines if candidate.defer else ())
        }
        self._lead_s = {
            exchanges: lead_s(job, passes(self.traffic, candidate, self.links, exchanges=exchanges)[0]["B"])
            for exchanges in (self._engines if candidate.early else ())
        }
        self._rest_s = remainder_s(job, candidate, self.links) if candidate.early else 0.0
        self._departures = send_schedule(candidate)
        self._known: dict[tuple[object, ...], tuple[np.ndarray, np.ndarray, np.ndarray, float]] = {}
        self._remembers = not plain and trace is None
        self._verdict = self.links.messages(float(COMMIT_VOTE_BYTES * self.links.rails))
        fragments = [size / self._fragments for size in self.traffic.domains]
        self._parts = [
            [self.links.messages(payload) for payload in payloads(candidate, part, len(self.now))]
            for part in fragments
        ]
        """Exchanges of each domain that sum one fragment of it."""
        self._work_s = [work_s(candidate, part, fleet) for part in fragments]
        """Work of each domain that gateways compute for it; ahead of the exchanges here, in truth around them."""

    def view(self) -> bytes:
        """Clocks, queues and what is under way, seen from now: from equal views on steps go alike."""
        first = float(self.now.min())
        under_way = (ticks(np.maximum(0.0, each - first)) for due in self.due.values() for each in due)
        return b"".join((ticks(self.now - first), self.links.relative(first), *under_way))

    def state(self) -> StepState:
        """The state as far as the simulation has come."""
        return StepState(self.now, self.links.sent.copy(), dict(self.waits))

    def repeat(self, since: StepState, times: int) -> None:
        """Let what has happened since a state happen ``times`` more."""
        later = times * (self.now - since.now)
        self.now = self.now + later
        if not self.drifts:  # all go on by the same time, and so do the queues
            self.links.free[0] = self.links.free[0] + later.max()
        self.links.sent += times * (self.links.sent - since.sent)
        for what, seconds in since.waits.items():
            self.waits[what] += times * (self.waits[what] - seconds)

    @property
    def _fragments(self) -> int:
        return 1 if self.candidate.strategy in GRADIENT else self.candidate.fragments

    def _engine(
        self, exchanges: bool, trace: Trace | None, *, plain: bool
    ) -> SequentialEngine | PipelineEngine:
        traffic, batches, links = self.traffic, self.candidate.micro_batches, self.links
        if self.candidate.defer:
            traffic = without_wgrad(traffic)
        stages = passes(traffic, self.candidate, links, exchanges=exchanges)
        if self.candidate.strategy == "pipeline":
            return PipelineEngine(stages, self.candidate, links, traffic.hop_s, traffic.handed, trace)
        runs = [(stages, batches)]
        if self.candidate.ahead and exchanges and batches > 1 and len(links.rate) > 1:
            runs = [([overlap_passes(stages[0], self.candidate.interleave)], batches - 1), (stages, 1)]
        return SequentialEngine(
            [
                ReferenceEngine(*run, links, traffic.hop_s, trace)
                if plain
                else FastEngine(*run, links, traffic.hop_s)
                for run in runs
            ]
        )

    def exchanges(self, index: int) -> bool:
        """Whether step ``index`` is one with exchange."""
        return self.candidate.exchange != "local" and index % self.candidate.exchange_every == 0

    def quiet_from(self, index: int, end: int) -> int:
        """How many steps from ``index`` on, before ``end``, nothing is sent or awaited after."""
        every = self.candidate.every
        events = [every * ((index - after) // every + 1) + after for after in self._departures]
        return max(0, min([end, *(done - 1 for done in (*events, *self.due))]) - index)

    def step(self, index: int) -> None:
        """Run step ``index``, counted from 0."""
        begun = self.now
        self._micro_batches(self.exchanges(index))
        left_s = self._catch_up(self.exchanges(index), begun)
        before = self.now
        self.now = self.now + self.traffic.local_s
        self._spent("local", before)
        before = self.now + left_s
        if self.candidate.defer and self.links.trace is not None:
            self.links.trace.work(_WGRAD_SPAN, 0, self.now, before)
        if self.candidate.strategy in (*GRADIENT, "pipeline"):
            for domain, (messages, work) in enumerate(zip(self._parts, self._work_s, strict=True)):
                self.now = self.now + work
                if self.candidate.early and not domain:
                    self._reduce_early(messages, self._lead_s[self.exchanges(index)] + self.traffic.local_s)
                else:
                    self._reduce(messages)
                self.now = np.maximum(self.now, before + self._work_s[0])
        self.now = np.maximum(self.now, before)
        self._spent("sync", before)
        if not self.drifts:
            self._agree()
        before = self.now
        self.now = self.now + self.traffic.optimizer_s
        self._show("optimizer", before)
        before, met = self.now, self.waits["meeting"]
        if self.candidate.strategy in PARAMETER:
            self._sync(index + 1)
        elif self.candidate.strategy in ASYNCHRONOUS:
            self._push(index + 1)
        self._spent("sync", before)
        self.waits["sync"] -= self.waits["meeting"] - met  # told once

    # -- inside a step -------------------------------------------------------------------------------------------

    def _agree(self) -> None:
        """The verdict: every cluster tells all others how it went, and goes on when it has heard from them."""
        before = self.now
        self.now = self.links.exchange(self.now, self._verdict, "verdict")
        self._spent("meeting", before)

    def _micro_batches(self, exchanges: bool) -> None:
        """Run them, or repeat what is known of them from the same state."""
        first, links = float(self.now.min()), self.links
        # Without exchange no cluster's step depends on another's clock, nor on the links.
        alone = not exchanges and self.candidate.strategy != "pipeline"
        key = (exchanges,) if alone else (exchanges, ticks(self.now - first), links.relative(first))
        known = self._known.get(key) if self._remembers else None
        if known is None:
            begun, sent, queue = self.now, links.sent.copy(), links.free[0]
            links.free[0] = queue.copy()
            self.now, waited = self._run(exchanges)
            known = self.now - begun, links.free[0] - first, links.sent - sent, waited
            self._known[key] = known
        else:
            passed, free, sent, waited = known
            self.now = self.now + passed
            links.sent += sent
            if not alone:
                links.free[0] = first + free
        self.waits["exchange"] += known[3] / len(self.traffic.layers)

    def _catch_up(self, exchanges: bool, begun: np.ndarray) -> np.ndarray | float:
        """Count what experts have put off in the micro-batches just run; returns [C] seconds that are left of it."""
        if not self.candidate.defer:
            return 0.0
        before = self.now
        filled_s, on_top_s, left_s = self._put_off[exchanges].split(before - begun)
        self.waits["exchange"] -= float(filled_s.mean())
        self.now = before + on_top_s
        self._show(_WGRAD_SPAN, before)
        return left_s

    def _run(self, exchanges: bool) -> tuple[np.ndarray, float]:
        """Run the micro-batches of a step: [C] when they are done, and seconds waited, summed over stages."""
        engine = self._engines[exchanges]
        if isinstance(engine, PipelineEngine):
            return engine.run(self.now)
        engine.waits = 0.0
        now = engine.run(self.now)
        return now, engine.waits if exchanges else 0.0

    # -- sync ----------------------------------------------------------------------------------------------------

    def _reduce(self, exchanges: list[Messages], *, side: bool = False) -> np.ndarray:
        """Sum over the clusters; moves the clocks unless in the side queue. Returns the arrival."""
        starts = self.now
        for messages in exchanges:
            starts = self.links.exchange(starts, messages, "trunk sync", side=side)
        if not side:
            self.now = starts
        return starts

    def _reduce_early(self, exchanges: list[Messages], ago_s: np.ndarray) -> None:
        """The trunk's sum, whose first part could leave so long ago."""
        soonest = self.now + self._rest_s
        self.now = self.now - ago_s
        self.now = np.maximum(self._reduce(exchanges), soonest)

    def _take(self, done: int) -> None:
        """Wait for what is to be there after ``done`` steps."""
        for due in [due for due in self.due if due <= done]:
            for arrival in self.due.pop(due):
                self.now = np.maximum(self.now, arrival)
                if self.candidate.strategy in PARAMETER:
                    self._agree()

    def _await(self, due: int, arrival: np.ndarray) -> None:
        self.due.setdefault(due, []).append(arrival)

    def _sync(self, done: int) -> None:
        self._take(done)
        for _ in range(self._departures[done % self.candidate.every]):
            for messages, work in zip(self._parts, self._work_s, strict=True):
                self.now = self.now + work
                self._agree()
                if self.candidate.overlap:
                    self._await(done + self.candidate.overlap, self._reduce(messages, side=True))
                else:
                    self._reduce(messages)
                    self._agree()

    def _push(self, done: int) -> None:
        """Every cluster sends to the syncer on cluster 0, which answers at once, merged with nobody else or all."""
        self._take(done)
        strategy = self.candidate.strategy
        whole = strategy in ASYNCHRONOUS and not STRATEGIES[strategy].uses_fragments
        size = sum(self.traffic.domains) / self._fragments
        up, down = push_bytes(self.candidate, size, self.links.rails)
        others = len(self.now) - 1
        for _ in range(self._departures[done % self.candidate.every]):
            self.now = self.now + sum(self._work_s)
            arrival = self.now.copy()
            for cluster in range(1, others + 1):
                beside = tuple(other for other in range(1, others + 1) if other != cluster)
                there = self.links.send(arrival[cluster], (cluster, 0), up, "push", side=True)
                arrival[cluster] = self.links.send(
                    there, (0, cluster), down, "answer", side=True, beside=beside
                )
            self._await(done + (self.candidate.every if whole else self.candidate.overlap), arrival)
        self._take(done)

    def _spent(self, what: str, before: np.ndarray) -> None:
        self.waits[what] += float((self.now - before).mean())
        self._show(what, before)

    def _show(self, what: str, before: np.ndarray) -> None:
        """What all stages do together."""
        if self.links.trace is not None:
            self.links.trace.work(what, 0, before, self.now)


VERDICT_BYTES = COMMIT_VOTE_BYTES  # Released name.
