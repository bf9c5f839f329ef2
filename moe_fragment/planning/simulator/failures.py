"""Simulates long runs in which clusters fail and rejoin, at random or following a trace."""

from __future__ import annotations

import heapq
import math
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, replace

import numpy as np

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.availability import (
    NOTICE_S,
    catch_up_s,
    catches_up_immediately,
    rejoin_stall_s,
)
from moe_fragment.planning.cost_model.checkpoints import interval_steps, pause_s, resume_s, save_s
from moe_fragment.planning.cost_model.cluster_loss import cluster_loss
from moe_fragment.planning.cost_model.frozen_replicas import full_transfer_s
from moe_fragment.planning.fleet import Fleet
from moe_fragment.planning.job import Job
from moe_fragment.planning.simulator.predict import Prediction, predict
from moe_fragment.planning.simulator.traffic import traffic_of
from moe_fragment.schema import FieldError

MOST_IDLE = 10_000
"""The simulation aborts after this many consecutive failures and recoveries without progress."""


@dataclass(frozen=True, kw_only=True)
class SimulatedRounds:
    """The totals of a simulated run with failures."""

    seconds: float
    tokens: float
    """Tokens trained on by all clusters, excluding lost work and steps that mask a lost cluster's experts."""
    interruptions: int
    goodput: float
    """Throughput relative to a run without failures. Can exceed 1 if the survivors are faster on their own."""


@dataclass(frozen=True, kw_only=True)
class Absence:
    """An outage of the cluster with index `site`, from its failure until it is ready to rejoin."""

    site: int
    from_s: float
    until_s: float


def simulate(
    job: Job, fleet: Fleet, candidate: Candidate, *, rounds: int, seed: int = 0, min_clusters: int = 1
) -> SimulatedRounds:
    """Simulate training with random cluster failures for `rounds` sync intervals.

    Times to failure are exponentially distributed. Surviving clusters keep their batch sizes, and `predict` gives their
    step time. `cost_model.availability` defines the cost of failing and rejoining.

    Training makes no progress while:

    * fewer than `min_clusters` clusters are active;
    * any cluster of a cross-cluster pipeline is down;
    * no surviving cluster has a read-only backup of a failed cluster's experts. Steps may still run without those
      experts, but do not count as progress.

    Raises:
        FieldError: `candidate` is invalid, or failures are too frequent for training to progress.
    """
    if rounds < 1:
        raise FieldError("rounds", f"expected at least 1 sync interval to simulate, got {rounds}")
    random = np.random.default_rng(seed)
    rates = [site.interruptions_per_hour / 3600 for site in fleet.sites]

    def next_absence(site: int, now_s: float) -> Iterable[Absence]:
        if rates[site]:
            from_s = now_s + float(random.exponential(1 / rates[site]))
            down_s = fleet.sites[site].recovery_s + resume_s(job, fleet, candidate, site)
            yield Absence(site=site, from_s=from_s, until_s=from_s + down_s)

    history = _Timeline(job, fleet, candidate, min_clusters, next_absence)
    history.run(rounds * candidate.every, math.inf)
    return history.result()


def replay(
    job: Job,
    fleet: Fleet,
    candidate: Candidate,
    absences: Iterable[Absence],
    *,
    seconds: float,
    min_clusters: int = 1,
) -> SimulatedRounds:
    """Simulate `seconds` of training with a recorded list of cluster outages.

    `absences` lists the outages, for example from a spot-instance trace. Outages may overlap. Unlike `simulate`, this
    function ignores the failure rates and recovery times in `fleet`.
    """
    history = _Timeline(job, fleet, candidate, min_clusters, lambda site, now_s: ())
    for absence in absences:
        history.schedule(absence)
    history.run(math.inf, seconds)
    return history.result()


class _Timeline:
    """Simulates a fleet's training progress while clusters fail and rejoin.

    `next_absence(cluster, time)` is called whenever a cluster starts or rejoins. It yields that cluster's next outage,
    if there is one.
    """

    def __init__(
        self,
        job: Job,
        fleet: Fleet,
        candidate: Candidate,
        min_clusters: int,
        next_absence: Callable[[int, float], Iterable[Absence]],
    ) -> None:
        self._job = job
        self._fleet = fleet
        self._candidate = candidate
        clusters = len(fleet.sites)
        self._min_clusters = clusters if candidate.mode.splits_layers else max(1, min_clusters)
        self._next_absence = next_absence
        self._cache: dict[object, tuple[float, float]] = {}
        memory = traffic_of(job, fleet, candidate).memory
        step_s, _ = self._predict_step(tuple(range(clusters)), range(clusters))
        self._checkpoint_every = interval_steps(job, fleet, candidate, step_s)
        self._writing_steps = min(round(save_s(job, fleet, candidate) / step_s), self._checkpoint_every - 1)
        """Steps that pass while a checkpoint is written. A failure during that time loses the checkpoint."""
        self._resumed_step = 0
        self._saving_s = pause_s(job, fleet, candidate, step_s) / self._checkpoint_every
        """Mean time per step that is spent saving checkpoints."""
        self._halts = [
            cluster_loss(job, fleet, candidate, site, memory).halts_progress for site in range(clusters)
        ]
        self._events: list[tuple[float, int, bool, float]] = []
        """Heap of pending (time, cluster, is_recovery, end of the outage) events."""
        self._outages = [0] * clusters
        """The number of overlapping outages that each cluster is in."""
        self._active = set(range(clusters))
        """The clusters that are currently training."""
        self._ready_s = [0.0] * clusters
        """The time at which each cluster last became ready to rejoin."""
        self._catching_up: dict[int, float] = {}
        """Maps each cluster that is catching up to the start time of its state transfer."""
        every = candidate.every
        fragments = candidate.fragments
        self._outer_steps = {(index + 1) * every // fragments % every for index in range(fragments)}
        """Offsets within a sync interval at which outer steps occur."""
        self._joined_at = [0] * clusters
        """The step at which each cluster last joined."""
        self._now_s = 0.0
        self._tokens = 0.0
        self._steps = 0
        self._interruptions = 0
        for site in range(clusters):
            self._schedule_next(site)

    def schedule(self, absence: Absence) -> None:
        """Add a cluster's outage to the simulation's event queue.

        This queues two events: the cluster's failure and its recovery.
        """
        heapq.heappush(self._events, (absence.from_s, absence.site, False, absence.until_s))
        later_s = (
            0.0 if self._stops or self._candidate.mode.has_outer_steps else self._catch_up_s(absence.site)
        )
        heapq.heappush(self._events, (absence.until_s + later_s, absence.site, True, absence.until_s))

    def _catch_up_s(self, site: int) -> float:
        return catch_up_s(self._job, self._fleet, self._candidate, site)

    def _schedule_next(self, site: int) -> None:
        for absence in self._next_absence(site, self._now_s):
            self.schedule(absence)

    def run(self, steps: float, until_s: float) -> None:
        """Advance until `steps` steps are complete or the clock reaches `until_s`."""
        idle = furthest = 0
        while self._steps < steps and self._now_s < until_s:
            self._admit()
            change_s = min(self._events[0][0] if self._events else math.inf, until_s)
            idle += 1
            if self._trains:
                step_s, tokens = self._step_cost(self._active)
                room = min(steps - self._steps, self._steps_to_admission)
                completed = int(min(room, max(0.0, change_s - self._now_s) // step_s))
                self._steps += completed
                self._tokens += completed * tokens
                self._now_s += completed * step_s
                if self._steps > furthest:
                    idle = 0
                    furthest = self._steps
                if completed == room:
                    continue
            if change_s == until_s:
                self._now_s = until_s
            elif idle > MOST_IDLE:
                raise FieldError(
                    "interruptions_per_hour",
                    f"the simulated run made no progress during {MOST_IDLE} consecutive failures and recoveries. "
                    f"One step takes {self._step_cost(range(len(self._outages)))[0]:.3g} s; lower the "
                    "interruption rate or save checkpoints more often",
                )
            else:
                self._next_event(until_s)

    @property
    def _stops(self) -> bool:
        """Whether training needs every cluster, so that a single failure pauses the whole fleet."""
        return self._min_clusters == len(self._outages)

    @property
    def _trains(self) -> bool:
        return len(self._active) >= self._min_clusters

    @property
    def _waiting(self) -> list[int]:
        """The clusters that have recovered but not yet rejoined."""
        return [
            site for site, outages in enumerate(self._outages) if not outages and site not in self._active
        ]

    @property
    def _steps_to_admission(self) -> float:
        """The number of steps until a recovered cluster can next be admitted."""
        if not self._waiting:
            return math.inf
        needs_outer_step = self._candidate.mode.meets_only_at_outer_steps or all(
            site in self._catching_up for site in self._waiting
        )
        if not (self._candidate.mode.has_outer_steps and needs_outer_step):
            return 1
        return min((at - self._steps - 1) % self._candidate.every + 1 for at in self._outer_steps)

    def _admit(self) -> None:
        """Admit the recovered clusters that may rejoin at the current step."""
        waiting = self._waiting
        if self._trains:
            merged = self._steps % self._candidate.every in self._outer_steps
            if self._candidate.mode.meets_only_at_outer_steps and not merged:
                return
            waiting = [site for site in waiting if self._ready_s[site] <= self._now_s]
            if self._candidate.mode.has_outer_steps:
                # A cluster catches up between outer steps and starts training at one, unless catch-up is immediate.
                ready = [
                    site
                    for site in waiting
                    if catches_up_immediately(self._job, self._fleet, self._candidate, site)
                    or (merged and self._has_trunk(site))
                ]
                self._catching_up |= {site: self._now_s for site in waiting if site not in self._catching_up}
                waiting = ready
        elif len(self._active) + len(waiting) < self._min_clusters:
            return
        trained = self._trains
        if not trained:
            self._now_s += full_transfer_s(self._job, self._fleet, self._candidate)
        for site in waiting:
            self._active.add(site)
            self._catching_up.pop(site, None)
            self._joined_at[site] = self._steps
            if trained:  # Otherwise all clusters resume from their own checkpoints.
                self._now_s += rejoin_stall_s(self._job, self._fleet, self._candidate, site)
            self._schedule_next(site)

    def _has_trunk(self, site: int) -> bool:
        return site in self._catching_up and self._catching_up[site] + self._catch_up_s(site) <= self._now_s

    def _next_event(self, end_s: float) -> None:
        """Process the next failure or recovery event of a simulation that ends at `end_s`."""
        at_s, site, returns, back_s = heapq.heappop(self._events)
        if not returns and self._halts[site] and not self._stops:
            self._now_s = max(self._now_s, min(back_s, end_s))
        trained = self._trains
        if not trained:
            self._now_s = max(self._now_s, at_s)
        self._outages[site] += -1 if returns else 1
        self._ready_s[site] = at_s
        self._catching_up.pop(site, None)
        if returns or site not in self._active:
            return  # The current step is unaffected.
        tokens = self._step_cost(self._active)[1] if trained else 0.0
        self._active.discard(site)
        self._interruptions += 1
        if trained and not self._trains:
            self._now_s = max(self._now_s, at_s)
            self._roll_back(tokens)
        elif trained:
            if self._candidate.mode.steps_in_lockstep:
                self._now_s = max(self._now_s, at_s)
            self._now_s += NOTICE_S
            self._discard_local_steps(site)

    def _roll_back(self, tokens: float) -> None:
        """Reset the simulated progress to the last checkpoint.

        `tokens` is the number of tokens per training step.
        """
        written = self._steps - self._writing_steps
        self._resumed_step = max(self._resumed_step, written - written % self._checkpoint_every)
        repeated = self._steps - self._resumed_step
        self._steps -= repeated
        self._tokens -= repeated * tokens

    def _discard_local_steps(self, site: int) -> None:
        """Discard the tokens that a failed cluster has trained on since the last outer step."""
        if self._candidate.has_local_steps:
            merged = self._steps - self._steps % self._candidate.every
            unsynced = self._steps - max(merged, self._joined_at[site])
            self._tokens -= unsynced * self._candidate.batches[site] * self._job.tokens_per_sequence

    def _step_cost(self, training: Collection[int]) -> tuple[float, float]:
        """Return the duration of one step in seconds and the number of tokens that it trains on.

        `training` holds the indices of the clusters that process a batch in this step.
        """
        # A cluster that is catching up consumes no data but serves its experts.
        serving = self._catching_up if self._candidate.uses_remote_experts else ()
        step_s, tokens = self._predict_step(tuple(sorted({*training, *serving})), training)
        return step_s + self._saving_s, tokens

    def _predict_step(self, members: tuple[int, ...], training: Collection[int]) -> tuple[float, float]:
        """Return the seconds and tokens of a step on the clusters `members`, without checkpoint pauses."""
        fleet = self._fleet.only(members)
        left = _on_survivors(self._candidate, members, training)
        key = tuple(replace(site, name="") for site in fleet.sites), tuple(fleet.paths.values()), left
        if key not in self._cache:
            prediction: Prediction = predict(self._job, fleet, left)
            self._cache[key] = (
                prediction.step_s,
                float(left.sequences * self._job.tokens_per_sequence),
            )
        return self._cache[key]

    def result(self) -> SimulatedRounds:
        """Return the elapsed time, tokens and goodput so far."""
        step_s, step_tokens = self._step_cost(range(len(self._outages)))
        return SimulatedRounds(
            seconds=self._now_s,
            tokens=self._tokens,
            interruptions=self._interruptions,
            goodput=self._tokens / (self._now_s / step_s * step_tokens),
        )


def _on_survivors(candidate: Candidate, members: tuple[int, ...], training: Collection[int]) -> Candidate:
    """Restrict a training configuration to the surviving clusters `members`.

    The experts of the lost clusters are spread evenly over the survivors. Survivors that are not listed in `training`
    get a batch size of 0.
    """
    pinned = [candidate.pinned[site] for site in members]
    lost = sum(candidate.pinned) - sum(pinned)
    for index in range(lost):
        pinned[index % len(pinned)] += 1
    batches = tuple(candidate.batches[site] if site in training else 0 for site in members)
    return replace(
        candidate,
        engines=tuple(candidate.engines[member] for member in members) if candidate.engines else (),
        batches=batches,
        pinned=tuple(pinned),
    )
