"""Many rounds with clusters that fail and come back, at random or as a record says."""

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
    has_outer_steps,
    needs_all_clusters,
    rejoin_stall_s,
    rejoins_at_outer_step,
    steps_in_lockstep,
    takes_local_steps,
)
from moe_fragment.planning.fleet import Fleet
from moe_fragment.planning.job import Job
from moe_fragment.planning.simulator.predict import Prediction, predict
from moe_fragment.schema import FieldError

MOST_IDLE = 10_000
"""Changes in a row without a whole step between them."""


@dataclass(frozen=True, kw_only=True)
class SimulatedRounds:
    """What came of the rounds."""

    seconds: float
    """Time from the first step to the last."""
    tokens: float
    """Trained on, of all clusters."""
    interruptions: int
    """How often a cluster was interrupted."""
    goodput: float
    """Tokens over those of as many seconds without interruptions; above 1 where clusters are faster alone."""


@dataclass(frozen=True, kw_only=True)
class Absence:
    """A cluster that is interrupted, and could train again later."""

    site: int
    from_s: float
    until_s: float


def simulate(
    job: Job, fleet: Fleet, candidate: Candidate, *, rounds: int, seed: int = 0, min_clusters: int = 1
) -> SimulatedRounds:
    """Simulate rounds of ``candidate.every`` steps in which clusters fail at random and return.

    Between failures steps go as `predict` says for the clusters that are there, with their own share of the batch, and
    without the experts that only a lost cluster holds. What a failure and a return cost besides is in `availability`.
    The fleet waits if fewer than ``min_clusters`` are left, and for everybody under ``pipeline``, whose layers are
    nowhere else.

    Args:
        job: the model, its batch.
        fleet: rates and recovery times.
        candidate: how it is trained.
        rounds: at least 1.
        seed: of the exponentially distributed times between interruptions.
        min_clusters: `fabric.min_clusters` of the recipe.

    Raises:
        FieldError: the candidate does not fit the job or the fleet; or the fleet is interrupted so often that it
            never gets through a step.
    """
    if rounds < 1:
        raise FieldError("rounds", f"expected at least 1, got {rounds}")
    random = np.random.default_rng(seed)
    rates = [site.interruptions_per_hour / 3600 for site in fleet.sites]

    def next_absence(site: int, now_s: float) -> Iterable[Absence]:
        if rates[site]:
            from_s = now_s + float(random.exponential(1 / rates[site]))
            yield Absence(site=site, from_s=from_s, until_s=from_s + fleet.sites[site].recovery_s)

    history = _Timeline(job, fleet, candidate, min_clusters, next_absence)
    history.run(rounds * candidate.every, math.inf)
    return history.told()


def replay(
    job: Job,
    fleet: Fleet,
    candidate: Candidate,
    absences: Iterable[Absence],
    *,
    seconds: float,
    min_clusters: int = 1,
) -> SimulatedRounds:
    """Simulate a span in which clusters are away when a record says so, such as a trace of what could be rented.

    Args:
        job: the model, its batch.
        fleet: its rates and recovery times do not count.
        candidate: how it is trained.
        absences: from interruptions until clusters could train again; may overlap.
        seconds: how long the span is.
        min_clusters: see `simulate`.

    Raises:
        FieldError: see `simulate`.
    """
    history = _Timeline(job, fleet, candidate, min_clusters, lambda site, now_s: ())
    for absence in absences:
        history.expect(absence)
    history.run(math.inf, seconds)
    return history.told()


class _Timeline:
    """A fleet over time.

    Args:
        job, fleet, candidate, least: see `simulate`.
        next_absence: of a cluster that trains from now on.
    """

    def __init__(
        self,
        job: Job,
        fleet: Fleet,
        candidate: Candidate,
        least: int,
        next_absence: Callable[[int, float], Iterable[Absence]],
    ) -> None:
        self._job, self._fleet, self._candidate = job, fleet, candidate
        clusters = len(fleet.sites)
        self._least = clusters if needs_all_clusters(candidate) else max(1, least)
        self._next_absence = next_absence
        self._known: dict[object, tuple[float, float]] = {}
        self._changes: list[tuple[float, int, bool]] = []
        """When which cluster is interrupted, or could train again."""
        self._away = [0] * clusters
        """How many absences each is in."""
        self._there = set(range(clusters))
        """Who trains."""
        self._back_s = [0.0] * clusters
        """Since when each could train again."""
        self._came_s: dict[int, float] = {}
        """Since when those get the trunk that lack it."""
        every, fragments = candidate.every, candidate.fragments
        self._merged_at = {(index + 1) * every // fragments % every for index in range(fragments)}
        """Steps of a round after which trunks are merged."""
        self._since = [0] * clusters
        """Step from which on nobody else has what a cluster has learnt."""
        self._now_s, self._tokens, self._steps, self._interruptions = 0.0, 0.0, 0, 0
        for site in range(clusters):
            self._expect_next(site)

    def expect(self, absence: Absence) -> None:
        """It will happen."""
        heapq.heappush(self._changes, (absence.from_s, absence.site, False))
        later_s = 0.0 if self._stops or has_outer_steps(self._candidate) else self._arrival_s(absence.site)
        heapq.heappush(self._changes, (absence.until_s + later_s, absence.site, True))

    def _arrival_s(self, site: int) -> float:
        return catch_up_s(self._job, self._fleet, self._candidate, site)

    def _expect_next(self, site: int) -> None:
        for absence in self._next_absence(site, self._now_s):
            self.expect(absence)

    def run(self, steps: float, until_s: float) -> None:
        """Train for so many steps, or until then.

        Raises:
            FieldError: there is never time for a step.
        """
        idle = furthest = 0
        while self._steps < steps and self._now_s < until_s:
            self._let_in()
            change_s = min(self._changes[0][0] if self._changes else math.inf, until_s)
            idle += 1
            if self._trains:
                step_s, tokens = self._pace(self._there)
                room = min(steps - self._steps, self._steps_to_the_door)
                whole = int(min(room, max(0.0, change_s - self._now_s) // step_s))
                self._steps += whole
                self._tokens += whole * tokens
                self._now_s += whole * step_s
                if self._steps > furthest:
                    idle, furthest = 0, self._steps
                if whole == room:
                    continue
            if change_s == until_s:
                self._now_s = until_s
            elif idle > MOST_IDLE:
                raise FieldError(
                    "interruptions_per_hour",
                    f"{MOST_IDLE} interruptions and returns in a row left no time for a step of "
                    f"{self._pace(range(len(self._away)))[0]:.3g} s",
                )
            else:
                self._change()

    @property
    def _stops(self) -> bool:
        """Whether all wait for whoever is lost."""
        return self._least == len(self._away)

    @property
    def _trains(self) -> bool:
        return len(self._there) >= self._least

    @property
    def _waiting(self) -> list[int]:
        """Who could train, but does not."""
        return [site for site, away in enumerate(self._away) if not away and site not in self._there]

    @property
    def _steps_to_the_door(self) -> float:
        """Steps until a cluster that waits is let in."""
        if not self._waiting:
            return math.inf
        comes = rejoins_at_outer_step(self._candidate) or all(site in self._came_s for site in self._waiting)
        if not (has_outer_steps(self._candidate) and comes):
            return 1
        return min((at - self._steps - 1) % self._candidate.every + 1 for at in self._merged_at)

    def _let_in(self) -> None:
        """Whoever waits, if this is the moment."""
        waiting = self._waiting
        if self._trains:
            merged = self._steps % self._candidate.every in self._merged_at
            if rejoins_at_outer_step(self._candidate) and not merged:
                return
            waiting = [site for site in waiting if self._back_s[site] <= self._now_s]
            if has_outer_steps(self._candidate):
                # It gets the trunk between merges, and reads data from one on, unless that takes no time.
                ready = [
                    site
                    for site in waiting
                    if self._comes_at_once(site) or (merged and self._has_trunk(site))
                ]
                self._came_s |= {site: self._now_s for site in waiting if site not in self._came_s}
                waiting = ready
        elif len(self._there) + len(waiting) < self._least:
            return
        trained = self._trains
        for site in waiting:
            self._there.add(site)
            self._came_s.pop(site, None)
            self._since[site] = self._steps
            if trained:  # else all come back to a checkpoint that they have
                self._now_s += rejoin_stall_s(self._job, self._fleet, self._candidate, site)
            self._expect_next(site)

    def _comes_at_once(self, site: int) -> bool:
        return catches_up_immediately(self._job, self._fleet, self._candidate, site)

    def _has_trunk(self, site: int) -> bool:
        return site in self._came_s and self._came_s[site] + self._arrival_s(site) <= self._now_s

    def _change(self) -> None:
        """The next interruption or return."""
        at_s, site, returns = heapq.heappop(self._changes)
        trained = self._trains
        if not trained:
            self._now_s = max(self._now_s, at_s)
        self._away[site] += -1 if returns else 1
        self._back_s[site] = at_s
        self._came_s.pop(site, None)
        if returns or site not in self._there:
            return  # the step under way goes on
        tokens = self._pace(self._there)[1] if trained else 0.0
        self._there.discard(site)
        self._interruptions += 1
        if trained and not self._trains:
            self._now_s = max(self._now_s, at_s)
            self._go_back(tokens)
        elif trained:
            if steps_in_lockstep(self._candidate):
                self._now_s = max(self._now_s, at_s)
            self._now_s += NOTICE_S
            self._forget(site)

    def _go_back(self, tokens: float) -> None:
        """To the last checkpoint; steps since then, of so many tokens, are repeated."""
        repeated = self._steps % self._job.checkpoint_every
        self._steps -= repeated
        self._tokens -= repeated * tokens

    def _forget(self, site: int) -> None:
        """What a lost cluster has trained since the last merge."""
        if takes_local_steps(self._candidate):
            merged = self._steps - self._steps % self._candidate.every
            alone = self._steps - max(merged, self._since[site])
            self._tokens -= alone * self._candidate.batches[site] * self._job.sequence_length

    def _pace(self, reading: Collection[int]) -> tuple[float, float]:
        """Seconds and tokens of a step; clusters that differ in name only are told apart by nothing."""
        # Who gets the trunk reads nothing, but its experts serve.
        serving = () if self._candidate.exchange == "local" else self._came_s
        there = tuple(sorted({*reading, *serving}))
        fleet, left = self._fleet.only(there), _on_survivors(self._candidate, there, reading)
        key = tuple(replace(site, name="") for site in fleet.sites), tuple(fleet.paths.values()), left
        if key not in self._known:
            found: Prediction = predict(self._job, fleet, left)
            self._known[key] = found.step_s, float(left.sequences * self._job.sequence_length)
        return self._known[key]

    def told(self) -> SimulatedRounds:
        """What has come of it."""
        step_s, step_tokens = self._pace(range(len(self._away)))
        return SimulatedRounds(
            seconds=self._now_s,
            tokens=self._tokens,
            interruptions=self._interruptions,
            goodput=self._tokens / (self._now_s / step_s * step_tokens),
        )


def _on_survivors(candidate: Candidate, there: tuple[int, ...], reading: Collection[int]) -> Candidate:
    """The candidate on the clusters that are there; experts of others are masked, as if spread over those left."""
    pinned = [candidate.pinned[site] for site in there]
    lost = sum(candidate.pinned) - sum(pinned)
    for index in range(lost):
        pinned[index % len(pinned)] += 1
    batches = tuple(candidate.batches[site] if site in reading else 0 for site in there)
    return replace(candidate, batches=batches, pinned=tuple(pinned))
