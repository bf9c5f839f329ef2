"""A coarse closed-form step time, about 100 times faster to compute than a simulation.

The search uses it to shortlist candidates; every reported figure comes from the simulator. The estimate assumes that
link queues are empty, all clusters run at the slowest one's speed, and expert traffic overlaps with compute only if
micro-batches are split into interleaved chunks, passes overlap, or the model has a shortcut.
"""

from __future__ import annotations

from dataclasses import replace
from itertools import accumulate, combinations_with_replacement

import numpy as np

from moe_fragment.planning import pipeline_partition
from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.dispatch_traffic import with_steady_state_budget
from moe_fragment.planning.cost_model.frozen_replicas import refresh_bytes
from moe_fragment.planning.cost_model.muon import exact_s
from moe_fragment.planning.fleet import Fleet
from moe_fragment.planning.job import Job
from moe_fragment.planning.simulator.forward_backward_overlap import overlapped_layer_s
from moe_fragment.planning.simulator.links import Links
from moe_fragment.planning.simulator.passes import bypassed_dense_layers, passes
from moe_fragment.planning.simulator.sync import payloads
from moe_fragment.planning.simulator.sync_work import blocking_work_s, work_s
from moe_fragment.planning.simulator.traffic import traffic_of


class Screen:
    """Quickly estimates step times with a formula instead of a simulation.

    An instance is built from one training configuration, `candidate`. It can then compare sync strategies for that
    configuration's expert placement, batch split and parallelism inside clusters.
    """

    def __init__(self, job: Job, fleet: Fleet, candidate: Candidate) -> None:
        self.job = job
        self._fleet = fleet
        self._links = Links(fleet)
        self._clusters = len(fleet.sites)
        self._syncs: dict[tuple[str, str, int], tuple[float, float]] = {}
        self._usd_per_byte = np.zeros((self._clusters,) * 2)
        for pair, path in fleet.paths.items():
            self._usd_per_byte[pair] = path.usd_per_gb / 1e9
        traffic = traffic_of(job, fleet, candidate)
        self._traffic = traffic
        self.memory = traffic.memory
        m = candidate.micro_batches
        p = candidate.stages
        recomputed = traffic.recomputed_share
        self._crosses = candidate.uses_remote_experts and self._clusters > 1
        rows = traffic.own_rows_s + traffic.guest_rows_s if self._crosses else traffic.home_rows_s
        one_dense, one_sparse = (
            part.sum(axis=0) + recomputed * part[0] for part in (traffic.dense_s, traffic.trunk_s + rows)
        )
        one_sparse = one_sparse + (2 + recomputed) * traffic.experts_s
        if candidate.mode.splits_layers:
            compute_s = self._pipeline_s(candidate, one_dense, one_sparse)
        else:
            layers = np.max(
                [dense * one_dense + sparse * one_sparse for dense, sparse in traffic.layers], axis=0
            )
            compute_s = (m + p - 1) * (layers + traffic.ends_s.sum(axis=0) + 2 * traffic.hop_s)
        self._local_s = float((compute_s + traffic.local_s + traffic.optimizer_s).max())
        self._exact_s = self._slowest_exact_s(candidate)
        """The part of `_local_s` that depends on the sync strategy."""
        self._exchange_s = self._exchanges(candidate) if self._crosses else 0.0
        self._vote_s = self._transfer(0.0) if self._clusters > 1 else 0.0

    @classmethod
    def within_budget(cls, job: Job, fleet: Fleet, candidate: Candidate) -> Screen:
        """Create a step-time estimator that applies the job's limit on cross-cluster traffic.

        A limit given as a fraction of link bandwidth is first converted to bytes per step. The step time used for this
        conversion excludes parameter syncs.
        """
        job = with_steady_state_budget(
            job, fleet, candidate, lambda tried: cls(tried, fleet, candidate).passes_s(candidate)
        )
        return cls(job, fleet, candidate)

    def _pipeline_s(self, candidate: Candidate, dense_s: np.ndarray, sparse_s: np.ndarray) -> float:
        """Estimate the forward and backward time per step of a pipeline that spans clusters.

        `dense_s` and `sparse_s` hold each cluster's seconds per dense layer and per MoE layer.

        The estimate includes two causes of stalls. A link may transfer micro-batches more slowly than the stages
        compute them. There may also be too few micro-batches in flight to hide a link's latency.
        """
        traffic = self._traffic
        links = self._links
        m = candidate.micro_batches
        owners = [cluster for cluster, count in enumerate(candidate.stages_C) for _ in range(count)]
        stage_s = [
            float(dense * dense_s[owner] + sparse * sparse_s[owner])
            for owner, (dense, sparse) in zip(owners, traffic.layers, strict=True)
        ]
        stage_s[-1] += float(traffic.ends_s[:, -1].sum())
        hop_s = [2 * float(traffic.hop_s[owner]) for owner in owners[:-1]]
        ends = list(accumulate(candidate.stages_C[:-1]))
        link_warmups = [candidate.warmup_micro_batches * (stage in ends) for stage in range(1, len(owners))]
        warmup = pipeline_partition.warmup_counts([1] * len(owners), link_warmups)
        serial_s = {}
        for index, end in enumerate(ends):
            pairs = (index, index + 1), (index + 1, index)
            serial_s[end] = [
                float(size / min(links.rate[pair], links.egress[pair[0]]))
                for size, pair in zip(traffic.boundary, pairs, strict=True)
            ]
            hop_s[end - 1] = sum(serial_s[end]) + sum(
                links.delay[pair] + links.p2p_overhead[pair] for pair in pairs
            )
        forward = 1 / (3 + traffic.recomputed_share)
        total_s = pipeline_partition.step_s(
            [(forward * seconds, (1 - forward) * seconds) for seconds in stage_s], hop_s, warmup, m
        )
        traversal_s = sum(stage_s) + sum(hop_s)
        for end, (forward_s, back_s) in serial_s.items():
            # No gradient returns until the downstream cluster has received all its warm-up micro-batches.
            late_s = max(0.0, min(warmup[end], m - 1) * forward_s - sum(stage_s[end:]) - sum(hop_s[end:]))
            total_s = max(total_s, traversal_s + (m - 1) * forward_s, traversal_s + late_s + (m - 1) * back_s)
        for first, last in combinations_with_replacement(ends, 2):
            # Only this many micro-batches can be in flight on the round trip that spans both links.
            if (in_flight := warmup[first - 1] - warmup[last] + 1) < m:
                round_s = sum(stage_s[first - 1 : last + 1]) + sum(hop_s[first - 1 : last])
                total_s = max(total_s, traversal_s + (m - 1) * round_s / in_flight)
        return total_s

    def passes_s(self, candidate: Candidate) -> float:
        """Estimate the mean seconds per step without the sync."""
        return self._local_s + self._exchange_s / candidate.exchange_every

    def _slowest_exact_s(self, candidate: Candidate) -> float:
        return max(exact_s(self.job, site, candidate) for site in self._fleet.sites)

    def step_s(self, candidate: Candidate) -> float:
        """Estimate the mean seconds per step of the training plan `candidate`.

        The estimate includes cross-cluster synchronization, using the plan's sync settings.
        """
        step_s = self._step_without_refresh_s(candidate)
        if not candidate.mode.keeps_replicas or candidate.mode.sync.asynchronous:
            return step_s
        return max(step_s, self._serial(self._bytes_per_step(candidate)))

    def _step_without_refresh_s(self, candidate: Candidate) -> float:
        base = self.passes_s(candidate) - self._exact_s + self._slowest_exact_s(candidate)
        if candidate.mode.steps_in_lockstep:
            base += self._vote_s
        if self._clusters == 1:
            return base
        transfer_s, work = self._sync_s(candidate)
        if not candidate.has_local_steps:
            return base + transfer_s + work
        if candidate.overlaps_interval:
            blocking_s = float(blocking_work_s(candidate, sum(self._traffic.domains), self._fleet).max())
            hidden_s = max(candidate.every * base, transfer_s + work - blocking_s)
            return (hidden_s + blocking_s + self._vote_s) / candidate.every
        per_round = candidate.fragments * (max(0.0, transfer_s - candidate.overlap * base) + 2 * self._vote_s)
        return base + (per_round + work) / candidate.every

    def _sync_s(self, candidate: Candidate) -> tuple[float, float]:
        """Return the transfer time and the compute time of a parameter sync, in seconds.

        The parameters are synced in `candidate.fragments` pieces. The transfer time is for one piece. The compute
        time is for all pieces together.
        """
        key = candidate.strategy, candidate.codec, candidate.fragments
        domains = self._traffic.domains
        if candidate.overlaps_interval:
            domains = (sum(domains),)
        if key not in self._syncs:
            transfer_s = sum(
                self._transfer(payload)
                for size in domains
                for payload in payloads(candidate, size / candidate.fragments, self._clusters)
            )
            self._syncs[key] = (
                transfer_s,
                sum(float(work_s(candidate, size, self._fleet).max()) for size in domains),
            )
        return self._syncs[key]

    def _exchanges(self, candidate: Candidate) -> float:
        """Estimate the time that sending tokens or expert weights between clusters adds to a step."""
        alone_s = self._exchanges_alone(candidate)
        if not candidate.overlaps_passes:
            return alone_s
        # The first forward and the last backward pass have no partner.
        unpaired = 1 / candidate.micro_batches
        return unpaired * alone_s + (1 - unpaired) * self._exchanges_overlapped(candidate)

    def _exchanges_overlapped(self, candidate: Candidate) -> float:
        """Estimate that time if every backward pass overlaps a forward pass."""
        stage = passes(self._traffic, replace(candidate, interleave=1), self._links, exchanges=True)[0]
        together_s = stage["F"].layers * overlapped_layer_s(stage, candidate.interleave)
        compute_s = float((stage["F"].compute_s + stage["B"].compute_s).max())
        return candidate.micro_batches * max(0.0, together_s - compute_s)

    def _exchanges_alone(self, candidate: Candidate) -> float:
        """Estimate that time if forward and backward passes run one after the other.

        Pipeline stages use the same links concurrently, so their bytes add up but their latencies overlap. A
        micro-batch may be split into chunks, so that one chunk computes while another communicates. The wait hidden in
        this way is subtracted.
        """
        traffic = self._traffic
        m = candidate.micro_batches
        p = candidate.stages
        parts = self._parts(candidate)
        total = sum(sparse for _, sparse in traffic.layers)
        deepest = max(sparse for _, sparse in traffic.layers)
        serial = sum(self._serial(part) for part in parts)
        if candidate.interleave == 1 and not traffic.shortcut:
            waits_s = sum(self._transfer(part) for part in parts)
            return max(m * total * serial, (m + p - 1) * deepest * waits_s)
        chunk = 1 / candidate.interleave
        hidden_s = (1 - chunk) * self._local_s / ((m + p - 1) * deepest * len(parts))
        bypassed_s = self._bypassed_s() if traffic.shortcut else [0.0] * len(parts)
        waits_s = sum(
            max(0.0, self._transfer(chunk * part) - hidden_s - chunk * own_s)
            for part, own_s in zip(parts, bypassed_s, strict=True)
        )
        return max(m * total * serial - self._local_s, (m + p - 1) * deepest * waits_s)

    def _bypassed_s(self) -> list[float]:
        """Return the compute that a shortcut overlaps with each transfer of `_parts`."""
        traffic = self._traffic
        first, second = bypassed_dense_layers(traffic.shortcut)
        dispatch_s = traffic.own_rows_s + first * traffic.dense_s
        combine_s = traffic.trunk_s + second * traffic.dense_s
        by_cluster = (dispatch_s[0], combine_s[0], combine_s[1:].sum(axis=0), dispatch_s[1:].sum(axis=0))
        return [float(seconds.max()) for seconds in by_cluster]

    def _parts(self, candidate: Candidate) -> list[np.ndarray]:
        """Return the sizes of the cross-cluster transfers for one MoE layer and micro-batch.

        Each item is a matrix whose entry [i, j] is the bytes that cluster i sends to cluster j. If clusters exchange
        tokens, there are four transfers: dispatch, combine and the gradient of each. If they exchange expert weights,
        there are two: the weights and their gradients.
        """
        traffic = self._traffic
        if candidate.mode.gathers_weights:
            return [traffic.weights, traffic.weights.T]
        return [traffic.dispatch, traffic.combine, traffic.combine_gradient, traffic.dispatch_gradient]

    def _serial(self, payload: np.ndarray) -> float:
        times = payload / self._links.rate
        out = payload.sum(axis=1) / self._links.egress
        return float(max(times.max(), out.max()))

    def _transfer(self, payload: np.ndarray | float) -> float:
        """Return the time of an all-to-all in which each cluster sends `payload` bytes to each other cluster."""
        remote = 1 - np.eye(self._clusters)
        sizes = payload * remote
        times = np.maximum(sizes / self._links.rate, (sizes.sum(axis=1) / self._links.egress)[:, None])
        return float((times + (self._links.delay + self._links.overhead) * remote).max())

    def usd_per_step(self, candidate: Candidate) -> float:
        """Return the cost in US dollars of one training step's traffic between clusters."""
        return float((self._bytes_per_step(candidate) * self._usd_per_byte).sum())

    def _bytes_per_step(self, candidate: Candidate) -> np.ndarray:
        """Return the mean bytes sent between clusters per step.

        Entry [i, j] of the matrix is the traffic from cluster i to cluster j.
        """
        traffic = self._traffic
        remote = 1 - np.eye(self._clusters)
        total = sum(sparse for _, sparse in traffic.layers) * candidate.micro_batches
        sent = refresh_bytes(self.job, candidate)
        if self._crosses:
            parts = self._parts(candidate)
            sent = total * np.sum(parts, axis=0) / candidate.exchange_every
        elif candidate.mode.splits_layers:
            forward, back = (candidate.micro_batches * size for size in traffic.boundary)
            sent = forward * np.eye(self._clusters, k=1) + back * np.eye(self._clusters, k=-1)
        if self._clusters > 1:
            synced = sum(sum(payloads(candidate, size, self._clusters)) for size in traffic.domains)
            sent = sent + remote * synced / candidate.every
        return sent
