"""Searches for training configurations and simulates the most promising ones.

The search varies the clusters used, the expert placement, the parallelism inside clusters and the sync strategy.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import Any

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.candidate_rules import allows, allows_exchange
from moe_fragment.planning.cost_model.availability import availability
from moe_fragment.planning.cost_model.checkpoints import checkpoint_usd_per_step
from moe_fragment.planning.cost_model.compute import token_s
from moe_fragment.planning.cost_model.frozen_replicas import refresh_falls_behind
from moe_fragment.planning.cost_model.outer_state import quantizes_gradients
from moe_fragment.planning.cost_model.wire_bytes import bits_per_parameter
from moe_fragment.planning.fleet import Fleet, Site
from moe_fragment.planning.job import Job
from moe_fragment.planning.search.interleaving import MAX_INTERLEAVE, with_best_interleave
from moe_fragment.planning.search.layouts import Layouts, family
from moe_fragment.planning.search.loss_penalty import penalty
from moe_fragment.planning.search.pipelines import best_pipeline
from moe_fragment.planning.search.preference import CODEC_CONCESSION, NEGLIGIBLE_S
from moe_fragment.planning.search.result import PlanRow, make_row
from moe_fragment.planning.search.screen import Screen
from moe_fragment.planning.search.shares import split, split_experts
from moe_fragment.planning.search.variants import REPLICATED, exchanges, search_grids, strategies
from moe_fragment.planning.simulator import predict
from moe_fragment.settings.strategies import ALL_REDUCE
from moe_fragment.settings.sync import SyncConfig

MAX_EXHAUSTIVE = 4
"""Largest fleet for which every subset of clusters is searched. In larger fleets, this many of the fastest clusters are
searched exhaustively, and further subsets are chosen heuristically."""
PROBE_BYTES = 1e9
"""Message size used to compare links when grouping the clusters of a large fleet."""
SIMULATED = 24
"""Number of top candidates to simulate in addition to the baselines. Among similar candidates, only the best counts."""
BALANCE_ROUNDS = 3
"""Iterations of rebalancing the batch to equalize the clusters' step times."""


@dataclass(frozen=True)
class Screened:
    """A training configuration with a quickly estimated score, which decides whether it is simulated in full."""

    fleet: Fleet
    candidate: Candidate
    score: float
    """Tokens per second or per dollar, discounted by the expected loss penalty. Higher is better."""
    excess: float = 1.0
    """Factor by which the budget or deadline is overshot; 1 if both are met."""
    masks_pretrained: bool = False
    step_s: float = math.inf

    @property
    def merit(self) -> tuple[float, ...]:
        """The key for ranking training configurations; larger is better.

        The criteria are the same as in `PlanRow.better`. In order of priority, they prefer:

        1. Letting a pretrained model route to all its experts, because restricted routing harms such a model.
        2. Meeting the budget and deadline.
        3. A higher score.
        """
        return -self.masks_pretrained, -self.excess, self.score


BASELINES: tuple[Callable[[Screened], bool], ...] = (
    lambda entry: (
        len(entry.fleet.sites) > 1
        and entry.candidate.mode.all_reduces_gradients
        and not quantizes_gradients(entry.candidate)
        and entry.candidate.replicates_model
    ),
    lambda entry: entry.candidate.mode.splits_layers,
    *(
        lambda entry, mode=mode: (
            any(entry.candidate.pinned)
            and len(entry.fleet.sites) > 1
            and (entry.candidate.exchange, entry.candidate.exchange_every) == mode
        )
        for mode in (("tokens", 1), ("tokens", 10), ("weights", 1), ("replicas", 1), ("local", 1))
    ),
)
"""Predicates for well-known approaches. The best match of each is always simulated for comparison."""


class Search:
    """Searches for the best training configurations of one job on one fleet.

    Args:
        objective: `fastest` or `cheapest`.
        allowed: returns whether a training configuration may be considered.
        progress: called with the name of the current phase and its completed fraction.
        layouts: chooses the parallelism and memory settings inside clusters. The default, `Layouts(job)`, is free to
            choose the level of activation checkpointing, and to offload the optimizer.
        sync: the user's sync settings. The search then varies only the codec of a gradient all-reduce that has none.
    """

    def __init__(
        self,
        job: Job,
        fleet: Fleet,
        objective: str,
        allowed: Callable[[Candidate], bool],
        progress: Callable[[str, float], None] = lambda part, done: None,
        layouts: Layouts | None = None,
        sync: SyncConfig | None = None,
    ) -> None:
        self._job = job
        self._fleet = fleet
        self._objective = objective
        self._allowed = allowed
        self._progress = progress
        self._sync = sync
        self.layouts = layouts or Layouts(job)
        self._screened: dict[tuple[int, ...], list[Screened]] = {}
        self._twins: dict[object, tuple[int, ...]] = {}

    def rows(self) -> list[PlanRow]:
        """Run the search and return the simulated plans, best first, including single-cluster plans and baselines."""
        clusters = tuple(range(len(self._fleet.sites)))
        for chosen in self._subsets(clusters):
            self._screen(chosen)
        every = (entry for entries in self._screened.values() for entry in entries)
        ranked = sorted(every, key=lambda entry: entry.merit, reverse=True)
        best: dict[object, Screened] = {}
        for entry in ranked:
            best.setdefault(self._kind(entry), entry)
        chosen_kinds = list(best.values())[:SIMULATED]
        for baseline in BASELINES:
            first = next(filter(baseline, ranked), None)
            if first is not None and first not in chosen_kinds:
                chosen_kinds.append(first)
        shown = {entry.fleet.sites for entry in chosen_kinds}
        chosen_kinds += [entry for entry in self._best_per_subset(ranked, shown) if entry not in chosen_kinds]
        rows = []
        for index, entry in enumerate(chosen_kinds):
            self._progress("simulating", index / len(chosen_kinds))
            prediction = predict(self._job, entry.fleet, entry.candidate)
            rows.append(make_row(self._job, entry.fleet, entry.candidate, prediction))
        self._progress("simulating", 1.0)
        return sorted(rows, key=lambda row: row.better(self._objective))

    def _best_per_subset(self, ranked: list[Screened], shown: set[tuple[Site, ...]]) -> Iterator[Screened]:
        """Yield the best training configuration for each subset of clusters.

        A fleet of more than `MAX_EXHAUSTIVE` clusters has too many subsets to list. In that case, only single clusters
        and the subsets in `shown` are covered. `shown` holds the subsets that already appear in the search results.
        """
        few = len(self._fleet.sites) <= MAX_EXHAUSTIVE
        known = set()
        for entry in ranked:
            sites = entry.fleet.sites
            if sites not in known and (few or len(sites) == 1 or sites in shown):
                known.add(sites)
                yield entry

    def _subsets(self, clusters: tuple[int, ...]) -> Iterator[tuple[int, ...]]:
        """Yield the subsets of clusters that the search considers training on.

        With at most `MAX_EXHAUSTIVE` clusters, every subset is yielded. A larger fleet has too many subsets, so only
        these are yielded:

        * Every subset of the `MAX_EXHAUSTIVE` fastest clusters.
        * Each cluster alone.
        * The whole fleet, with and without its slowest cluster.
        * Groups of clusters that are joined by fast links.
        * Subsets from a greedy search, which removes one cluster at a time while the estimated score improves.
          This search starts from the best subset of the previous two kinds.
        """
        fastest = sorted(clusters, key=lambda index: -self._speed(self._fleet.sites[index]))
        for size in range(min(MAX_EXHAUSTIVE, len(clusters)), 0, -1):
            yield from itertools.combinations(sorted(fastest[:MAX_EXHAUSTIVE]), size)
        if len(clusters) <= MAX_EXHAUSTIVE:
            return
        yield from ((site,) for site in fastest[MAX_EXHAUSTIVE:])
        groups = [clusters, tuple(sorted(fastest[:-1])), *self._groups()]
        yield from groups
        current = max(groups, key=self._best)
        while len(current) > 2:
            fewer = [tuple(site for site in current if site != out) for out in self._worst(current)]
            yield from fewer
            best = max(fewer, key=self._best)
            if self._best(best) <= self._best(current):
                return
            current = best

    def _groups(self) -> Iterator[tuple[int, ...]]:
        """Yield groups of clusters that are joined by fast links.

        Each cluster starts in a group of its own. The two groups with the fastest link between them are then merged
        repeatedly (single-linkage clustering). Each merged group is yielded.
        """
        group: dict[int, tuple[int, ...]] = {site: (site,) for site in range(len(self._fleet.sites))}

        for first, other in sorted(
            itertools.combinations(group, 2), key=lambda pair: self._distance_s(*pair)
        ):
            if group[first] != group[other]:
                joined = tuple(sorted(group[first] + group[other]))
                group.update(dict.fromkeys(joined, joined))
                yield joined

    def _worst(self, chosen: tuple[int, ...]) -> set[int]:
        """Return the clusters that the search should try removing from `chosen`.

        The result has the worst cluster by each of four measures: speed, downtime, cost per token and transfer time to
        the other clusters.
        """
        sites = self._fleet.sites
        prices = [(site.usd_per_hour or 0.0) * site.ranks / self._speed(site) for site in sites]
        return {
            min(chosen, key=lambda index: self._speed(sites[index])),
            max(chosen, key=lambda index: sites[index].interruptions_per_hour * sites[index].recovery_s),
            max(chosen, key=prices.__getitem__),
            max(
                chosen,
                key=lambda first: sum(self._distance_s(first, other) for other in chosen if other != first),
            ),
        }

    def _distance_s(self, first: int, other: int) -> float:
        """Return the time to send `PROBE_BYTES` between two clusters in the slower direction."""
        paths = self._fleet.paths[first, other], self._fleet.paths[other, first]
        return max(path.one_way_s + PROBE_BYTES / path.bytes_per_s for path in paths)

    def _speed(self, site: Site) -> float:
        """Return a cluster's compute-only throughput in tokens per second."""
        return site.ranks / token_s(self._job, site)

    def _best(self, chosen: tuple[int, ...]) -> tuple[float, ...]:
        return max((entry.merit for entry in self._screen(chosen)), default=(-math.inf,))

    def _screen(self, chosen: tuple[int, ...]) -> list[Screened]:
        """Estimate a score for every feasible training configuration on the `chosen` clusters.

        Results are cached. Sets of clusters with identical hardware and links share one cache entry.
        """
        fleet = self._fleet.only(chosen)
        sites = tuple(replace(site, name="", flops_source="") for site in fleet.sites)
        twin = (sites, tuple(replace(path, source="") for path in fleet.paths.values()))
        chosen = self._twins.setdefault(twin, chosen)
        if chosen not in self._screened:
            self._screened[chosen] = list(self._candidates(self._fleet.only(chosen)))
        return self._screened[chosen]

    def _candidates(self, fleet: Fleet) -> Iterator[Screened]:
        starts = list(self.placements(fleet))
        for index, start in enumerate(starts):
            self._progress(f"{len(fleet.sites)} of {len(self._fleet.sites)} clusters", index / len(starts))
            entries = list(self._score_placement(fleet, start))
            yield from self._with_one_gradient_codec(entries) if start.always_sends_tokens else entries
        if len(fleet.sites) > 1:
            yield from self.pipelines(fleet)

    def _score_placement(self, fleet: Fleet, start: Candidate) -> Iterator[Screened]:
        for layout in self.with_layouts(fleet, start):
            with_rails = with_stage_rails(fleet, layout)
            screen = Screen.within_budget(self._job, with_rails, layout)
            for candidate in filter(self._allowed, self._strategies(layout)):
                if self._job.overlap_grad_reduce and len(fleet.sites) > 1 and self._job.model.num_experts:
                    candidate = self._if_possible(with_rails, candidate, overlap_grad_reduce=True)
                yield self._score(with_rails, candidate, screen)

    def _with_one_gradient_codec(self, entries: list[Screened]) -> list[Screened]:
        """Of the all-reduces among `entries`, keep those with the most exact codec that the links carry."""
        sums = [entry for entry in entries if entry.candidate.strategy == ALL_REDUCE]
        if not sums:
            return entries
        fastest_s = min(entry.step_s for entry in sums)
        limit_s = max(CODEC_CONCESSION * fastest_s, fastest_s + NEGLIGIBLE_S / self._job.steps)
        codec = max(
            (entry.candidate.codec for entry in sums if entry.step_s <= limit_s), key=bits_per_parameter
        )
        return [
            entry
            for entry in entries
            if entry.candidate.strategy != ALL_REDUCE or entry.candidate.codec == codec
        ]

    def placements(self, fleet: Fleet) -> Iterator[Candidate]:
        """Yield training configurations that differ in how the experts are spread over the clusters.

        Placements range from one copy of each expert to a copy on every cluster. Each placement is combined with each
        way to use other clusters' experts, such as sending tokens or fetching weights. The parallelism inside clusters
        is chosen later.
        """
        experts = self._job.model.num_experts
        speeds = [self._speed(site) for site in fleet.sites]
        memories = [site.ranks * min(site.memory_bytes, 1e15) for site in fleet.sites]
        seen: set[object] = set()
        for replicated in REPLICATED if experts and len(fleet.sites) > 1 else (1.0,):
            for weights in (speeds, memories):
                pinned, replicas = split_experts(experts, weights, replicated)
                start = Candidate(
                    strategy=ALL_REDUCE,
                    batches=split(self._job.batch, speeds),
                    pinned=pinned,
                    replicated=replicas,
                    row_codec="fp32" if self._job.dtype == "fp32" else "bf16",
                    overlap_grad_reduce=self._sync is not None and self._sync.overlap_grad_reduce,
                )
                for exchange, every in exchanges(start, experts=experts, top_k=self._job.model.top_k):
                    candidate = replace(start, exchange=exchange, exchange_every=every)
                    if not candidate.uses_remote_experts:
                        candidate = replace(candidate, batches=split(self._job.batch, speeds, least=1))
                    if candidate not in seen and self._possible(candidate):
                        seen.add(candidate)
                        yield candidate

    def with_layouts(self, fleet: Fleet, start: Candidate) -> Iterator[Candidate]:
        """Yield variants of the training configuration `start` that differ in the parallelism inside clusters.

        Only promising variants that fit in memory are yielded. Each divides the global batch so that the clusters' step
        times are about equal.
        """
        for layout in self._best_layouts(fleet, start):
            balanced = self._balance(fleet, layout)
            if len(fleet.sites) > 1:
                if allows(balanced, interleave=MAX_INTERLEAVE):
                    balanced = with_best_interleave(self._job, with_stage_rails(fleet, balanced), balanced)
                if self._job.delay_wgrad:
                    balanced = self._if_possible(fleet, balanced, delay_wgrad=self._job.delay_wgrad)
            yield balanced

    def _best_layouts(self, fleet: Fleet, start: Candidate) -> list[Candidate]:
        """Return the promising layouts. If the job asks for it, those that can overlap their passes do so."""
        layouts = self.layouts.best(fleet, start, every=len(self._fleet.sites) == 1)
        overlapped = replace(start, overlap_forward_backward=True)
        if not (self._job.overlap_forward_backward and len(fleet.sites) > 1 and allows(overlapped)):
            return layouts
        others = [layout for layout in layouts if not allows(layout, overlap_forward_backward=True)]
        fitting = self.layouts.best(fleet, overlapped)
        return fitting + others if fitting else layouts

    def _if_possible(self, fleet: Fleet, candidate: Candidate, **changes: Any) -> Candidate:
        """Return `candidate` with `changes` if the rules allow them and it still fits in memory, or else unchanged."""
        wanted = replace(candidate, **changes)
        return (
            wanted if allows(wanted) and math.isfinite(self.layouts.slowest_s(fleet, wanted)) else candidate
        )

    def _strategies(self, candidate: Candidate) -> Iterator[Candidate]:
        job = self._job
        sync = self._sync
        grids = search_grids(job, candidate)
        if sync is None:
            return strategies(candidate, job.model.num_layers, job.steps, grids)
        if sync.strategy == ALL_REDUCE and not sync.is_set("codec"):
            grid = grids[ALL_REDUCE]
            grid = replace(grid, requantize=grid.requantize and sync.requantize is None)
            return strategies(candidate, job.model.num_layers, job.steps, {ALL_REDUCE: grid})
        return filter(allows, [candidate.with_sync(sync, len(job.model.moe_layers))])

    def _possible(self, candidate: Candidate) -> bool:
        """Return whether a partial training configuration works with any allowed sync strategy.

        So far, `candidate` specifies where the experts are placed and how clusters use each other's experts.
        """
        if not allows_exchange(self._job, candidate.exchange):
            return False
        return any(map(self._allowed, self._strategies(candidate)))

    def pipelines(self, fleet: Fleet) -> Iterator[Screened]:
        """Yield the best cross-cluster pipeline, with the clusters in topology order."""
        start = Candidate(
            strategy="pipeline",
            batches=split(self._job.batch, [1.0] * len(fleet.sites)),
            pinned=(0,) * len(fleet.sites),
            replicated=self._job.model.num_experts,
            exchange="local",
        )
        if not self._allowed(start) or len(fleet.sites) > self._job.model.most_stages:
            return
        if (best := best_pipeline(self._job, fleet, start, self.layouts)) is not None:
            yield self._score(fleet, best, Screen(self._job, fleet, best))

    def _balance(self, fleet: Fleet, candidate: Candidate) -> Candidate:
        """Divide the global batch among the clusters so that their step times are about equal.

        Returns `candidate` with the new batch sizes. Sizes that divide evenly into micro-batches are preferred.
        """
        if len(fleet.sites) == 1:
            return candidate
        weights = [float(batch) for batch in candidate.batches]
        # Unless it serves its experts, a cluster without data would be idle.
        least = int(not candidate.uses_remote_experts)
        quanta = [site.ranks // candidate.stages * candidate.micro_batches for site in fleet.sites]
        best = candidate
        best_s = self.layouts.slowest_s(fleet, candidate)
        for quantum in (quanta, None):
            shares = weights
            for _ in range(BALANCE_ROUNDS):
                balanced = replace(candidate, batches=split(self._job.batch, shares, quantum, least=least))
                times = [
                    self.layouts.cluster_cost(fleet, balanced, i).step_s for i in range(len(fleet.sites))
                ]
                if max(times) < best_s:
                    best = balanced
                    best_s = max(times)
                if not all(math.isfinite(s) and s > 0 for s in times) or not all(balanced.batches):
                    break
                shares = [batch / s for batch, s in zip(balanced.batches, times, strict=True)]
        return best

    def _score(self, fleet: Fleet, candidate: Candidate, screen: Screen) -> Screened:
        step_s = screen.step_s(candidate)
        stale = refresh_falls_behind(self._job, fleet, candidate, step_s)
        factor = penalty(screen.job, candidate, stale_replicas=stale).tokens_factor
        goodput = availability(self._job, fleet, candidate, step_s, screen.memory)
        speed = candidate.sequences * self._job.tokens_per_sequence / step_s * goodput / factor
        priced = self._objective == "cheapest" or self._job.budget_usd is not None
        traffic = 0.0
        if priced:
            checkpoints_usd = checkpoint_usd_per_step(self._job, fleet, candidate, step_s)
            traffic = 3600 / step_s * goodput * (screen.usd_per_step(candidate) + checkpoints_usd)
        rent = sum(site.ranks * (site.usd_per_hour or 0.0) for site in fleet.sites)
        score = speed if self._objective == "fastest" else speed / ((rent or 1.0) + traffic)
        excess = self._job.excess(speed, rent + traffic)
        return Screened(fleet, candidate, score, excess, candidate.masks_pretrained(self._job), step_s)

    def _kind(self, entry: Screened) -> object:
        c = entry.candidate
        if len(self._fleet.sites) == 1:
            return family(c)
        placement = "one" if not any(c.pinned) else "half" if c.replicated else "pinned"
        fidelity = c.codec if quantizes_gradients(c) else "", c.every if c.overlaps_interval else 0
        return entry.fleet.sites, c.strategy, fidelity, c.exchange, c.exchange_every, placement


def with_stage_rails(fleet: Fleet, candidate: Candidate) -> Fleet:
    """Return a copy of `fleet` whose rails can be divided evenly among the pipeline stages of `candidate`.

    The rail count is rounded down to a multiple of the stage count, with at least one rail per stage.
    """
    return replace(fleet, rails=max(1, fleet.rails // candidate.stages) * candidate.stages)


# Released names.
WHOLE = MAX_EXHAUSTIVE
REFINED = BALANCE_ROUNDS
