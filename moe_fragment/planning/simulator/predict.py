"""Predicts the steady-state step time and traffic of a training configuration."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.dispatch_traffic import with_steady_state_budget
from moe_fragment.planning.cost_model.frozen_replicas import refresh_bytes
from moe_fragment.planning.cost_model.memory import Memory
from moe_fragment.planning.cost_model.parameters import training_flops_per_token
from moe_fragment.planning.fleet import Fleet
from moe_fragment.planning.job import Job
from moe_fragment.planning.simulator.step import Simulator, StepState

MOST_ROUNDS = 8
"""Maximum sync intervals to simulate. If no state repeats by then, the second half is averaged."""


@dataclass(frozen=True, kw_only=True)
class Prediction:
    """The predicted performance of a training configuration, averaged over a sync interval."""

    step_s: float
    """Seconds per step. For `decoupled` clusters, which run at their own speeds, the time per global batch."""
    wan_bytes: Mapping[tuple[int, int], float]
    """Cross-cluster bytes per step, keyed by (source, target), including headers."""
    compute_utilisation: float
    """Fraction of a step spent in forward, backward and recomputation, averaged over ranks."""
    mfu: float
    """Model FLOP/s, excluding recomputation, relative to the sustained matmul rate (not the data sheet's)."""
    terms: Mapping[str, float]
    """Mean wait per step by cause: `exchange` (remote experts, or a cross-cluster pipeline's transfers and
    bubbles), `sync` (including replica updates), `meeting` (commit votes), `local` (intra-cluster collectives) and
    `host` (Python launches kernels more slowly than the device runs them)."""
    memory: tuple[Memory, ...]
    """Peak memory of each cluster's most loaded rank."""

    def out_of_memory(self, fleet: Fleet) -> list[str]:
        """Return the names of the clusters that would run out of memory."""
        return [site.name for site, used in zip(fleet.sites, self.memory, strict=True) if not used.fits(site)]

    fits = out_of_memory  # Released name.


def run(simulator: Simulator, begin: int, end: int) -> None:
    """Simulate the training steps in `range(begin, end)`.

    Where step timings become periodic, they are extrapolated instead of simulated one by one.
    """
    index = begin
    while index < end:
        quiet = simulator.sync_free_steps(index, end)
        _run_sync_free(simulator, index, index + quiet)
        index += quiet
        if index < end:
            simulator.step(index)
            index += 1


def _run_sync_free(simulator: Simulator, begin: int, end: int) -> None:
    """Simulate the steps in `range(begin, end)`, which must not start or wait for a DiLoCo outer sync.

    Once the step timings become periodic, the remaining whole periods are extrapolated to save time.
    """
    index = begin
    period = simulator.candidate.exchange_every
    seen: dict[tuple[int, bytes], tuple[int, StepState]] = {}
    while index < end:
        view = simulator.view() if simulator.candidate.mode.steps_in_lockstep else b""
        earlier, state = seen.setdefault((index % period, view), (index, simulator.state()))
        if earlier < index:
            times = (end - index) // (index - earlier)
            simulator.repeat(state, times)
            index += times * (index - earlier)
            break
        simulator.step(index)
        index += 1
    for rest in range(index, end):
        simulator.step(rest)


def _find_cycle(simulator: Simulator, steps: int) -> tuple[StepState, StepState, int]:
    """Simulate training until its timing becomes periodic.

    Returns (simulator state at the start of a period, state at the end, period length in steps).

    A snapshot of the clusters' clocks and link queues is taken every `steps` steps, with times relative to that moment.
    Two equal snapshots mark a period. If none match after `MOST_ROUNDS` snapshots, the second half of the simulation is
    treated as the period.
    """
    states = [simulator.state()]
    seen = {simulator.view(): 0}
    for done in range(1, MOST_ROUNDS + 1):
        run(simulator, (done - 1) * steps, done * steps)
        states.append(simulator.state())
        since = seen.setdefault(simulator.view(), done)
        if since < done:
            break
    else:
        since = MOST_ROUNDS // 2
    return states[since], states[done], (done - since) * steps


def predict(job: Job, fleet: Fleet, candidate: Candidate) -> Prediction:
    """Simulate a training configuration until it reaches a steady state, and return its mean performance per step.

    Raises:
        FieldError: the candidate is inconsistent with the job or the fleet, or has incompatible options.
    """
    job = with_steady_state_budget(
        job, fleet, candidate, lambda trial: _predict(trial, fleet, candidate).step_s
    )
    return _predict(job, fleet, candidate)


def _predict(job: Job, fleet: Fleet, candidate: Candidate) -> Prediction:
    simulator = Simulator(job, fleet, candidate)
    period = math.lcm(candidate.every if candidate.has_local_steps else 1, candidate.exchange_every)
    # A backlog of replica updates takes several of their delays to build up.
    period *= max(1, math.ceil(3 * simulator.refresh_delay / period))
    before, after, span = _find_cycle(simulator, period)
    traffic = simulator.traffic
    cluster_s = (after.now - before.now) / span
    batches = np.array(candidate.batches, dtype=float)
    sent = (after.sent - before.sent) / span
    if not candidate.mode.sync.bounded:
        step_s = float(batches.sum() / (batches / cluster_s).sum())
        share = step_s / cluster_s  # Steps that each cluster takes per global step.
        sent = sent * np.where(np.arange(len(cluster_s)) > 0, share, share[:, None])
    else:
        step_s = float(cluster_s.max())
        cluster_s = np.full_like(cluster_s, step_s)
    if candidate.mode.sync.asynchronous and candidate.mode.keeps_replicas:
        # No cluster waits for replica updates. Those that a link has no room for are dropped.
        links = simulator.links
        capacity = step_s * np.minimum(links.rate, links.egress[:, None] / max(1, len(batches) - 1))
        updates = refresh_bytes(job, candidate) * (step_s / cluster_s)[:, None]
        sent = sent + np.clip(capacity - sent, 0.0, updates)
    ranks = np.array([site.ranks for site in fleet.sites], dtype=float)
    flops = np.array([site.flops for site in fleet.sites])
    busy = (traffic.compute_s - traffic.host_wait_s) * candidate.micro_batches
    terms = {cause: (seconds - before.waits[cause]) / span for cause, seconds in after.waits.items()}
    terms["host"] = float(traffic.host_wait_s.mean()) * candidate.micro_batches
    useful = training_flops_per_token(job.model, job.attention_length) * candidate.sequences
    return Prediction(
        step_s=step_s,
        wan_bytes={(source, target): float(sent[source, target]) for source, target in fleet.paths},
        compute_utilisation=float((busy / cluster_s * ranks).sum() / ranks.sum()),
        mfu=useful * job.tokens_per_sequence / step_s / float((flops * ranks).sum()),
        terms=terms,
        memory=traffic.memory,
    )
