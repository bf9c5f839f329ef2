"""The search: clusters, placement, exchange, layout, strategy; screened by closed form, the best simulated."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.availability import availability
from moe_fragment.planning.cost_model.compute import token_s
from moe_fragment.planning.fleet import Fleet, Site
from moe_fragment.planning.job import Job
from moe_fragment.planning.layout import stage_ranks
from moe_fragment.planning.search.layouts import Layouts, family
from moe_fragment.planning.search.loss_penalty import penalty
from moe_fragment.planning.search.pipelines import best_pipeline
from moe_fragment.planning.search.result import PlanRow, make_row
from moe_fragment.planning.search.screen import Screen
from moe_fragment.planning.search.shares import split, split_experts
from moe_fragment.planning.search.variants import REPLICATED, exchanges, strategies
from moe_fragment.planning.simulator import predict
from moe_fragment.planning.simulator.compatibility import can_overlap_reduce
from moe_fragment.settings.strategies import ALL_REDUCE

MAX_EXHAUSTIVE = 4
"""Fleets of up to that many clusters are searched with all their subsets, of larger ones so many of the fastest."""
PROBE_BYTES = 1e9
"""The message by which links are compared when clusters of a large fleet are grouped."""
SIMULATED = 24
"""Candidates that are simulated, each the best of its kind."""
MAX_INTERLEAVE = 16
"""Parts of a micro-batch that take turns, at most."""
BALANCE_ROUNDS = 3
"""Rounds of evening out steps by shares of the batch."""


@dataclass(frozen=True)
class Screened:
    """A candidate by closed form."""

    fleet: Fleet
    candidate: Candidate
    score: float
    """Useful tokens per second, or per dollar; more is better."""
    excess: float = 1.0
    """See `Job.excess`; it ranks before the score."""

    @property
    def merit(self) -> tuple[float, float]:
        """More is better."""
        return -self.excess, self.score


BASELINES: tuple[Callable[[Screened], bool], ...] = (
    lambda one: (
        len(one.fleet.sites) > 1 and one.candidate.strategy == ALL_REDUCE and not any(one.candidate.pinned)
    ),
    lambda one: one.candidate.strategy == "pipeline",
    *(
        lambda one, mode=mode: (
            any(one.candidate.pinned)
            and len(one.fleet.sites) > 1
            and (one.candidate.exchange, one.candidate.exchange_every) == mode
        )
        for mode in (("tokens", 1), ("tokens", 10), ("weights", 1), ("local", 1))
    ),
)
"""What is simulated in any case, so that a plan can be compared with what people know: the best of each."""


class Search:
    """The search for one job and fleet.

    Args:
        job: what is trained.
        fleet: all clusters there are.
        objective: ``fastest`` or ``cheapest``.
        allowed: says of a candidate whether it may be looked at.
        progress: called with the name of each part of the search, and how much of it is done, 0 to 1.
        layouts: finds them; by default with every choice open.
    """

    def __init__(
        self,
        job: Job,
        fleet: Fleet,
        objective: str,
        allowed: Callable[[Candidate], bool],
        progress: Callable[[str, float], None] = lambda part, done: None,
        layouts: Layouts | None = None,
    ) -> None:
        self._job, self._fleet, self._objective, self._allowed = job, fleet, objective, allowed
        self._progress = progress
        self.layouts = layouts or Layouts(job)
        self._screened: dict[tuple[int, ...], list[Screened]] = {}
        self._twins: dict[object, tuple[int, ...]] = {}

    def rows(self) -> list[PlanRow]:
        """The simulated rows, the best first; among them every cluster alone, and other kinds for comparison."""
        everyone = tuple(range(len(self._fleet.sites)))
        for chosen in self._subsets(everyone):
            self._screen(chosen)
        every = (one for each in self._screened.values() for one in each)
        found = sorted(every, key=lambda one: one.merit, reverse=True)
        best: dict[object, Screened] = {}
        for one in found:
            best.setdefault(self._kind(one), one)
        chosen_kinds = list(best.values())[:SIMULATED]
        for comparison in BASELINES:
            first = next(filter(comparison, found), None)
            if first is not None and first not in chosen_kinds:
                chosen_kinds.append(first)
        shown = {one.fleet.sites for one in chosen_kinds}
        chosen_kinds += [one for one in self._of_clusters(found, shown) if one not in chosen_kinds]
        rows = []
        for index, one in enumerate(chosen_kinds):
            self._progress("simulating", index / len(chosen_kinds))
            rows.append(self._predict(one.fleet, one.candidate))
        self._progress("simulating", 1.0)
        return sorted(rows, key=lambda row: row.better(self._objective))

    def _of_clusters(self, found: list[Screened], shown: set[tuple[Site, ...]]) -> Iterator[Screened]:
        """The best candidate on each choice of clusters; of large fleets on each alone and on those that are shown."""
        few, known = len(self._fleet.sites) <= MAX_EXHAUSTIVE, set()
        for one in found:
            sites = one.fleet.sites
            if sites not in known and (few or len(sites) == 1 or sites in shown):
                known.add(sites)
                yield one

    # -- clusters ------------------------------------------------------------------------------------------------

    def _subsets(self, everyone: tuple[int, ...]) -> Iterator[tuple[int, ...]]:
        """The choices of clusters that are screened.

        Of a small fleet all. Of a large one all of its fastest clusters; the whole, the whole without the slowest,
        groups that are joined well; and the best of these without one of its worst, as long as that helps.
        """
        fastest = sorted(everyone, key=lambda index: -self._speed(self._fleet.sites[index]))
        for size in range(min(MAX_EXHAUSTIVE, len(everyone)), 0, -1):
            yield from itertools.combinations(sorted(fastest[:MAX_EXHAUSTIVE]), size)
        if len(everyone) <= MAX_EXHAUSTIVE:
            return
        yield from ((site,) for site in fastest[MAX_EXHAUSTIVE:])
        groups = [everyone, tuple(sorted(fastest[:-1])), *self._groups()]
        yield from groups
        now = max(groups, key=self._best)
        while len(now) > 2:
            fewer = [tuple(site for site in now if site != out) for out in self._worst(now)]
            yield from fewer
            best = max(fewer, key=self._best)
            if self._best(best) <= self._best(now):
                return
            now = best

    def _groups(self) -> Iterator[tuple[int, ...]]:
        """Clusters joined by the best links, ever larger groups: pairs are taken by the seconds that `PROBE_BYTES` take
        between them, and join the groups they are in."""
        group: dict[int, tuple[int, ...]] = {site: (site,) for site in range(len(self._fleet.sites))}

        for one, other in sorted(itertools.combinations(group, 2), key=lambda pair: self._apart_s(*pair)):
            if group[one] != group[other]:
                joined = tuple(sorted(group[one] + group[other]))
                group.update(dict.fromkeys(joined, joined))
                yield joined

    def _worst(self, chosen: tuple[int, ...]) -> set[int]:
        """The slowest cluster, the one lost for longest, the dearest for its speed, the one joined worst."""
        sites = self._fleet.sites
        return {
            min(chosen, key=lambda index: self._speed(sites[index])),
            max(chosen, key=lambda index: sites[index].interruptions_per_hour * sites[index].recovery_s),
            max(
                chosen,
                key=lambda index: (
                    (sites[index].usd_per_hour or 0.0) * sites[index].ranks / self._speed(sites[index])
                ),
            ),
            max(chosen, key=lambda one: sum(self._apart_s(one, other) for other in chosen if other != one)),
        }

    def _apart_s(self, one: int, other: int) -> float:
        """Seconds that `PROBE_BYTES` take between two clusters, the slower way."""
        paths = self._fleet.paths[one, other], self._fleet.paths[other, one]
        return max(path.one_way_s + PROBE_BYTES / path.bytes_per_s for path in paths)

    def _speed(self, site: Site) -> float:
        """Tokens per second that a cluster computes by itself, roughly."""
        return site.ranks / token_s(self._job, site)

    def _best(self, chosen: tuple[int, ...]) -> tuple[float, float]:
        return max((one.merit for one in self._screen(chosen)), default=(-math.inf, -math.inf))

    def _screen(self, chosen: tuple[int, ...]) -> list[Screened]:
        """All candidates that fit on these clusters; of clusters and links that are alike one set is enough."""
        fleet = self._fleet.only(chosen)
        sites = tuple(replace(site, name="", flops_source="") for site in fleet.sites)
        twin = (sites, tuple(replace(path, source="") for path in fleet.paths.values()))
        chosen = self._twins.setdefault(twin, chosen)
        if chosen not in self._screened:
            self._screened[chosen] = list(self._candidates(self._fleet.only(chosen)))
        return self._screened[chosen]

    # -- candidates ----------------------------------------------------------------------------------------------

    def _candidates(self, fleet: Fleet) -> Iterator[Screened]:
        starts = list(self.placements(fleet))
        for index, start in enumerate(starts):
            self._progress(f"{len(fleet.sites)} of {len(self._fleet.sites)} clusters", index / len(starts))
            for settled in self.settled(fleet, start):
                with_rails = with_stage_rails(fleet, settled)
                screen = Screen.within_budget(self._job, with_rails, settled)
                for candidate in self._strategies(settled):
                    if self._allowed(candidate):
                        yield self._screened_by(with_rails, self._early(with_rails, candidate), screen)
        if len(fleet.sites) > 1:
            yield from self._across(fleet)

    def placements(self, fleet: Fleet) -> Iterator[Candidate]:
        """Points on the line from all pinned to all replicated, with each exchange mode; layouts left open."""
        experts = self._job.model.num_experts
        speeds = [self._speed(site) for site in fleet.sites]
        memories = [site.ranks * min(site.memory_bytes, 1e15) for site in fleet.sites]
        seen: set[object] = set()
        for replicated in REPLICATED if experts and len(fleet.sites) > 1 else (1.0,):
            for weights in (speeds, memories):
                pinned, everywhere = split_experts(experts, weights, replicated)
                start = Candidate(
                    strategy=ALL_REDUCE,
                    batches=split(self._job.batch, speeds),
                    pinned=pinned,
                    replicated=everywhere,
                    row_codec="fp32" if self._job.dtype == "fp32" else "bf16",
                )
                for exchange, every in exchanges(start, experts=experts, top_k=self._job.model.top_k):
                    candidate = replace(start, exchange=exchange, exchange_every=every)
                    if exchange == "local":
                        candidate = replace(candidate, batches=split(self._job.batch, speeds, least=1))
                    if candidate not in seen and self._possible(candidate):
                        seen.add(candidate)
                        yield candidate

    def settled(self, fleet: Fleet, start: Candidate) -> Iterator[Candidate]:
        """A placement with each layout that is worth a closer look, and batches to match; nothing if none fits."""
        for layout in self.layouts.best(fleet, start, every=len(self._fleet.sites) == 1):
            even = self._even(fleet, layout)
            if even.exchange == "tokens" and len(fleet.sites) > 1 and even.zero < 3:
                even = replace(even, interleave=self._parts(fleet, even))
                if even.stages == 1:
                    even = replace(even, ahead=self._job.ahead)
                    even = self._with_room(fleet, replace(even, defer=self._job.defer), even)
            yield even

    def _early(self, fleet: Fleet, candidate: Candidate) -> Candidate:
        """With the job's `early`, where it can be had."""
        if self._job.early and len(fleet.sites) > 1 and can_overlap_reduce(self._job, candidate):
            return self._with_room(fleet, replace(candidate, early=True), candidate)
        return candidate

    def _with_room(self, fleet: Fleet, wanted: Candidate, otherwise: Candidate) -> Candidate:
        """The first, if the memory holds it."""
        fits = wanted == otherwise or math.isfinite(self.layouts.slowest_s(fleet, wanted))
        return wanted if fits else otherwise

    def _parts(self, fleet: Fleet, candidate: Candidate) -> int:
        """In how many parts a micro-batch can take turns: the sequences that it has on every rank, up to `TURNS`."""
        sequences = (
            batch // (stage_ranks(site, candidate) * candidate.micro_batches)
            for batch, site in zip(candidate.batches, fleet.sites, strict=True)
        )
        return max(1, min(MAX_INTERLEAVE, *sequences))

    def _strategies(self, candidate: Candidate) -> Iterator[Candidate]:
        tokens = math.inf if self._job.tokens is None else self._job.tokens
        return strategies(candidate, self._job.model.num_layers, tokens / self._job.tokens_per_step)

    def _possible(self, candidate: Candidate) -> bool:
        """Whether any strategy on it is allowed, so that a layout is worth finding."""
        return any(map(self._allowed, self._strategies(candidate)))

    def _across(self, fleet: Fleet) -> Iterator[Screened]:
        """A pipeline over the clusters, in their order."""
        start = Candidate(
            strategy="pipeline",
            batches=split(self._job.batch, [1.0] * len(fleet.sites)),
            pinned=(0,) * len(fleet.sites),
            replicated=self._job.model.num_experts,
            exchange="local",
        )
        if not self._allowed(start) or len(fleet.sites) > self._job.model.num_layers:
            return
        if (best := best_pipeline(self._job, fleet, start, self.layouts)) is not None:
            yield self._screened_by(fleet, best, Screen(self._job, fleet, best))

    def _even(self, fleet: Fleet, candidate: Candidate) -> Candidate:
        """Batches such that clusters take equally long, in whole micro-batches of their ranks."""
        if len(fleet.sites) == 1:
            return candidate
        weights = [float(batch) for batch in candidate.batches]
        least = int(candidate.exchange == "local")  # a cluster without a sequence has nothing to do there
        quanta = [site.ranks // candidate.stages * candidate.micro_batches for site in fleet.sites]
        best, best_s = candidate, self.layouts.slowest_s(fleet, candidate)
        for quantum in (quanta, None):
            shares = weights
            for _ in range(BALANCE_ROUNDS):
                even = replace(candidate, batches=split(self._job.batch, shares, quantum, least=least))
                took = [self.layouts.inside(fleet, even, i).step_s for i in range(len(fleet.sites))]
                if max(took) < best_s:
                    best, best_s = even, max(took)
                if not all(math.isfinite(s) and s > 0 for s in took) or not all(even.batches):
                    break
                shares = [batch / s for batch, s in zip(even.batches, took, strict=True)]
        return best

    def _screened_by(self, fleet: Fleet, candidate: Candidate, screen: Screen) -> Screened:
        step_s = screen.step_s(candidate)
        factor = penalty(screen.job, candidate).tokens_factor
        goodput = availability(self._job, fleet, candidate, step_s)
        pace = candidate.sequences * self._job.sequence_length / step_s * goodput / factor
        priced = self._objective == "cheapest" or self._job.budget_usd is not None
        traffic = 3600 / step_s * goodput * screen.usd_per_step(candidate) if priced else 0.0
        rent = sum(site.ranks * (site.usd_per_hour or 0.0) for site in fleet.sites)
        score = pace if self._objective == "fastest" else pace / ((rent or 1.0) + traffic)
        return Screened(fleet, candidate, score, self._job.excess(pace, rent + traffic))

    def _kind(self, one: Screened) -> object:
        c = one.candidate
        if len(self._fleet.sites) == 1:
            return family(c)
        line_ = "one" if not any(c.pinned) else "half" if c.replicated else "pinned"
        return one.fleet.sites, c.strategy, c.exchange, c.exchange_every, line_

    def _predict(self, fleet: Fleet, candidate: Candidate) -> PlanRow:
        return make_row(self._job, fleet, candidate, predict(self._job, fleet, candidate))


def with_stage_rails(fleet: Fleet, candidate: Candidate) -> Fleet:
    """The fleet with as many rails as the stages need: a multiple, so that each stage has some."""
    return replace(fleet, rails=max(1, fleet.rails // candidate.stages) * candidate.stages)


WHOLE, TURNS, REFINED = MAX_EXHAUSTIVE, MAX_INTERLEAVE, BALANCE_ROUNDS  # Released names.
