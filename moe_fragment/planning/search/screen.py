"""Seconds of a step by closed form: coarse, and a hundred times quicker than simulating it.

The search ranks thousands of candidates by it and simulates the few that come out ahead; no figure that a person sees
is from here. Exchanges hide behind nothing, queues are empty, everybody is as slow as the slowest.
"""

from __future__ import annotations

from itertools import accumulate, combinations_with_replacement

import numpy as np

from moe_fragment.planning import pipeline_partition as chain
from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.dispatch_traffic import with_steady_state_budget
from moe_fragment.planning.fleet import Fleet
from moe_fragment.planning.job import Job
from moe_fragment.planning.simulator.compatibility import GRADIENT
from moe_fragment.planning.simulator.links import Links
from moe_fragment.planning.simulator.sync import payloads, work_s
from moe_fragment.planning.simulator.traffic import LayerTraffic, traffic_of


class Screen:
    """Lower bounds for one placement and layout; strategies differ in what they add.

    Args:
        job: what is trained.
        fleet: on what.
        candidate: placement, batches and layout; its strategy and codec do not matter.
    """

    def __init__(self, job: Job, fleet: Fleet, candidate: Candidate) -> None:
        self.job = job
        self._fleet, self._links = fleet, Links(fleet)
        self._clusters = len(fleet.sites)
        self._syncs: dict[tuple[str, str, int], tuple[float, float]] = {}
        self._usd_per_byte = np.zeros((self._clusters,) * 2)
        for pair, path in fleet.paths.items():
            self._usd_per_byte[pair] = path.usd_per_gb / 1e9
        self._traffic: LayerTraffic = traffic_of(job, fleet, candidate)
        traffic, m, p = self._traffic, candidate.micro_batches, candidate.stages
        again = int(traffic.recomputes)
        self._crosses = candidate.exchange != "local" and self._clusters > 1
        rows = traffic.own_rows_s + traffic.guest_rows_s if self._crosses else traffic.home_rows_s
        one_dense, one_sparse = (
            part.sum(axis=0) + again * part[0] for part in (traffic.dense_s, traffic.trunk_s + rows)
        )
        one_sparse = one_sparse + (2 + again) * traffic.experts_s
        if candidate.strategy == "pipeline":
            inside = self._chain_s(candidate, one_dense, one_sparse)
        else:
            layers = np.max(
                [dense * one_dense + sparse * one_sparse for dense, sparse in traffic.layers], axis=0
            )
            inside = (m + p - 1) * (layers + traffic.ends_s.sum(axis=0) + 2 * traffic.hop_s)
        self._inside_s = float((inside + traffic.local_s + traffic.optimizer_s).max())
        self._exchange_s = self._exchanges(candidate) if self._crosses else 0.0
        self._verdict_s = self._transfer(0.0) if self._clusters > 1 else 0.0

    @classmethod
    def within_budget(cls, job: Job, fleet: Fleet, candidate: Candidate) -> Screen:
        """The same where the job has a `link_share`, which is taken of a step without a sync."""
        job = with_steady_state_budget(
            job, fleet, candidate, lambda tried: cls(tried, fleet, candidate)._passes_s(candidate)
        )
        return cls(job, fleet, candidate)

    def _chain_s(self, candidate: Candidate, dense_s: np.ndarray, sparse_s: np.ndarray) -> float:
        """Seconds of a `pipeline`'s micro-batches, of which one takes [C] so long in a layer without and with experts.

        Where a link is slower than the stages, or lacks cover, the micro-batches after the first follow at its pace.
        """
        traffic, links, m = self._traffic, self._links, candidate.micro_batches
        homes = [cluster for cluster, count in enumerate(candidate.stages_C) for _ in range(count)]
        own_s = [
            float(dense * dense_s[home] + sparse * sparse_s[home])
            for home, (dense, sparse) in zip(homes, traffic.layers, strict=True)
        ]
        own_s[-1] += float(traffic.ends_s[:, -1].sum())
        away_s = [2 * float(traffic.hop_s[home]) for home in homes[:-1]]
        ends = list(accumulate(candidate.stages_C[:-1]))
        covers = [candidate.cover * (stage in ends) for stage in range(1, len(homes))]
        behind, serial_s = chain.warmup_counts([1] * len(homes), covers), {}
        for at, end in enumerate(ends):
            ways = (at, at + 1), (at + 1, at)
            serial_s[end] = [
                float(size / min(links.rate[way], links.egress[way[0]]))
                for size, way in zip(traffic.handed, ways, strict=True)
            ]
            away_s[end - 1] = sum(serial_s[end]) + sum(
                links.delay[way] + links.late_alone[way] for way in ways
            )
        forward = 1 / (3 + traffic.recomputes)
        found_s = chain.step_s([(forward * each, (1 - forward) * each) for each in own_s], away_s, behind, m)
        trip_s = sum(own_s) + sum(away_s)
        for end, (there_s, back_s) in serial_s.items():
            # No gradient comes back before the forwards that go ahead over there have crossed.
            late_s = max(0.0, min(behind[end], m - 1) * there_s - sum(own_s[end:]) - sum(away_s[end:]))
            found_s = max(found_s, trip_s + (m - 1) * there_s, trip_s + late_s + (m - 1) * back_s)
        for first, last in combinations_with_replacement(ends, 2):
            # From before one link to after another and back, so many micro-batches are under way at a time.
            if (flying := behind[first - 1] - behind[last] + 1) < m:
                round_s = sum(own_s[first - 1 : last + 1]) + sum(away_s[first - 1 : last])
                found_s = max(found_s, trip_s + (m - 1) * round_s / flying)
        return found_s

    def _passes_s(self, candidate: Candidate) -> float:
        return self._inside_s + self._exchange_s / candidate.exchange_every

    def step_s(self, candidate: Candidate) -> float:
        """Seconds of a step at least, under its strategy, H, fragments, overlap and codec."""
        base = self._passes_s(candidate)
        every_step = candidate.strategy in (*GRADIENT, "pipeline")
        drifts = candidate.exchange == "local" and not every_step
        if not drifts:
            base += self._verdict_s
        if self._clusters == 1:
            return base
        whole, work = self._sync_s(candidate)
        if every_step:
            return base + whole + work
        per_round = candidate.fragments * (max(0.0, whole - candidate.overlap * base) + 2 * self._verdict_s)
        return base + (per_round + work) / candidate.every

    def _sync_s(self, candidate: Candidate) -> tuple[float, float]:
        """Seconds of one fragment's transfer, and of the gateways' work on all; H and overlap do not matter."""
        key, domains = (candidate.strategy, candidate.codec, candidate.fragments), self._traffic.domains
        if key not in self._syncs:
            whole = sum(
                self._transfer(payload)
                for size in domains
                for payload in payloads(candidate, size / candidate.fragments, self._clusters)
            )
            self._syncs[key] = (
                whole,
                sum(float(work_s(candidate, size, self._fleet).max()) for size in domains),
            )
        return self._syncs[key]

    def _exchanges(self, candidate: Candidate) -> float:
        """Seconds that a step's exchanges add. Stages share the links: their bytes add up, their delays do not.

        Where parts of a micro-batch take turns, what the others compute meanwhile is no wait.
        """
        traffic, m, p = self._traffic, candidate.micro_batches, candidate.stages
        parts = self._parts(candidate)
        total = sum(sparse for _, sparse in traffic.layers)
        deepest = max(sparse for _, sparse in traffic.layers)
        serial = sum(self._serial(part) for part in parts)
        if candidate.interleave == 1:
            waits_s = sum(self._transfer(part) for part in parts)
            return max(m * total * serial, (m + p - 1) * deepest * waits_s)
        one = 1 / candidate.interleave
        meanwhile_s = (1 - one) * self._inside_s / ((m + p - 1) * deepest * len(parts))
        waits_s = sum(max(0.0, self._transfer(one * part) - meanwhile_s) for part in parts)
        return max(m * total * serial - self._inside_s, (m + p - 1) * deepest * waits_s)

    def _parts(self, candidate: Candidate) -> list[np.ndarray]:
        """[C, C] bytes of every exchange of a layer and micro-batch."""
        traffic = self._traffic
        if candidate.exchange == "weights":
            return [traffic.weights, traffic.weights.T]
        return [traffic.dispatch, traffic.combine, traffic.combine_gradient, traffic.dispatch_gradient]

    def _serial(self, payload: np.ndarray) -> float:
        times = payload / self._links.rate
        out = payload.sum(axis=1) / self._links.egress
        return float(max(times.max(), out.max()))

    def _transfer(self, payload: np.ndarray | float) -> float:
        """An exchange of that many bytes with every other cluster."""
        away = 1 - np.eye(self._clusters)
        sizes = payload * away
        times = np.maximum(sizes / self._links.rate, (sizes.sum(axis=1) / self._links.egress)[:, None])
        return float((times + (self._links.delay + self._links.late) * away).max())

    def usd_per_step(self, candidate: Candidate) -> float:
        """Price of the traffic."""
        traffic, away = self._traffic, 1 - np.eye(self._clusters)
        total = sum(sparse for _, sparse in traffic.layers) * candidate.micro_batches
        sent = away * 0.0
        if self._crosses:
            parts = self._parts(candidate)
            sent = total * np.sum(parts, axis=0) / candidate.exchange_every
        elif candidate.strategy == "pipeline":
            there, back = (candidate.micro_batches * size for size in traffic.handed)
            sent = there * np.eye(self._clusters, k=1) + back * np.eye(self._clusters, k=-1)
        if self._clusters > 1:
            synced = sum(sum(payloads(candidate, size, self._clusters)) for size in traffic.domains)
            sent = sent + away * synced / candidate.every
        return float((sent * self._usd_per_byte).sum())
