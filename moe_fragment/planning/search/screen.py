"""Seconds of a step by closed form: coarse, and a hundred times quicker than simulating it.

The search ranks thousands of candidates by it and simulates the few that come out ahead; no figure that a person sees
is from here. Exchanges hide behind nothing, queues are empty, everybody is as slow as the slowest.
"""

from __future__ import annotations

import numpy as np

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.fleet import Fleet
from moe_fragment.planning.job import Job
from moe_fragment.planning.simulator.composes import GRADIENT
from moe_fragment.planning.simulator.links import Links
from moe_fragment.planning.simulator.sync import payloads, work_s
from moe_fragment.planning.simulator.traffic import LayerTraffic, traffic_of
from moe_fragment.planning.trips import at_rest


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
        layers = np.max([dense * one_dense + sparse * one_sparse for dense, sparse in traffic.layers], axis=0)
        one = layers + traffic.ends_s.sum(axis=0) + 2 * traffic.hop_s
        inside = (m + p - 1) * one + traffic.local_s + traffic.optimizer_s
        self._inside_s = float(inside.max())
        self._exchange_s = self._exchanges(candidate) if self._crosses else 0.0
        self._verdict_s = self._transfer(0.0) if self._clusters > 1 else 0.0

    @classmethod
    def within_budget(cls, job: Job, fleet: Fleet, candidate: Candidate) -> Screen:
        """The same where the job has a `link_share`, which is taken of a step without a sync."""
        job = at_rest(job, fleet, candidate, lambda tried: cls(tried, fleet, candidate)._passes_s(candidate))
        return cls(job, fleet, candidate)

    def _passes_s(self, candidate: Candidate) -> float:
        return self._inside_s + self._exchange_s / candidate.exchange_every

    def step_s(self, candidate: Candidate) -> float:
        """Seconds of a step at least, under its strategy, H, fragments, overlap and codec."""
        base = self._passes_s(candidate)
        drifts = candidate.exchange == "local" and candidate.strategy not in GRADIENT
        if not drifts:
            base += self._verdict_s
        if self._clusters == 1:
            return base
        whole = sum(
            self._transfer(payload)
            for size in self._traffic.domains
            for payload in payloads(candidate, size / candidate.fragments, self._clusters)
        )
        work = sum(float(work_s(candidate, size, self._fleet).max()) for size in self._traffic.domains)
        if candidate.strategy in GRADIENT:
            return base + whole + work
        per_round = candidate.fragments * (max(0.0, whole - candidate.overlap * base) + 2 * self._verdict_s)
        return base + (per_round + work) / candidate.every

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
            chain = sum(self._transfer(part) for part in parts)
            return max(m * total * serial, (m + p - 1) * deepest * chain)
        one = 1 / candidate.interleave
        meanwhile_s = (1 - one) * self._inside_s / ((m + p - 1) * deepest * len(parts))
        chain = sum(max(0.0, self._transfer(one * part) - meanwhile_s) for part in parts)
        return max(m * total * serial - self._inside_s, (m + p - 1) * deepest * chain)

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
        if self._clusters > 1:
            synced = sum(sum(payloads(candidate, size, self._clusters)) for size in traffic.domains)
            sent = sent + away * synced / candidate.every
        return float((sent * self._usd_per_byte).sum())
