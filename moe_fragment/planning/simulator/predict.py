"""Seconds and bytes of a step once the pattern of steps repeats."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.dispatch_traffic import with_steady_state_budget
from moe_fragment.planning.cost_model.memory import Memory
from moe_fragment.planning.cost_model.parameters import training_flops_per_token
from moe_fragment.planning.fleet import Fleet
from moe_fragment.planning.job import Job
from moe_fragment.planning.simulator.compatibility import ASYNCHRONOUS, PARAMETER
from moe_fragment.planning.simulator.step import Simulator, StepState
from moe_fragment.settings.strategies import STRATEGIES

MOST_ROUNDS = 8
"""Rounds that are simulated at most; if none has begun as an earlier one, the second half of them is told."""


@dataclass(frozen=True, kw_only=True)
class Prediction:
    """What training will be like, averaged over the steps of a round."""

    step_s: float
    """Seconds per step; of decoupled clusters, which go at their own pace, until as many sequences are trained on."""
    wan_bytes: Mapping[tuple[int, int], float]
    """Bytes per step by (source, target), frames included."""
    compute_utilisation: float
    """Seconds the fleet would need without other clusters and its own collectives, over the seconds it needs."""
    mfu: float
    """Model FLOP/s over what the accelerators sustain in matrix products; recomputation counts as nothing."""
    terms: Mapping[str, float]
    """Seconds per step the mean stage of the mean cluster waits, by what for: exchange (of `pipeline` the activations,
    bubbles included), sync, meeting, local."""
    memory: tuple[Memory, ...]
    """Memory of each cluster's fullest rank."""

    def fits(self, fleet: Fleet) -> list[str]:
        """Clusters whose memory does not hold it; empty if all do."""
        return [site.name for site, used in zip(fleet.sites, self.memory, strict=True) if not used.fits(site)]


def run(simulator: Simulator, begin: int, end: int) -> None:
    """Run steps ``begin`` to ``end`` - 1; those that go like earlier ones are counted, not simulated."""
    index = begin
    while index < end:
        quiet = simulator.quiet_from(index, end)
        _run_sync_free(simulator, index, index + quiet)
        index += quiet
        if index < end:
            simulator.step(index)
            index += 1


def _run_sync_free(simulator: Simulator, begin: int, end: int) -> None:
    """Run steps after which nothing is sent or awaited: once one begins as an earlier one did, they repeat."""
    index, period = begin, simulator.candidate.exchange_every
    seen: dict[tuple[int, bytes], tuple[int, StepState]] = {}
    while index < end:
        view = b"" if simulator.drifts else simulator.view()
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
    """Run rounds of so many steps until one begins as an earlier one did; returns both states and the steps between."""
    states, seen = [simulator.state()], {simulator.view(): 0}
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
    """Predict a candidate: rounds are simulated until one begins as an earlier one did, and those between are told.

    Raises:
        FieldError: the candidate does not fit the job or the fleet, or combines what does not compose.
    """
    job = with_steady_state_budget(
        job, fleet, candidate, lambda tried: _predict(tried, fleet, candidate).step_s
    )
    return _predict(job, fleet, candidate)


def _predict(job: Job, fleet: Fleet, candidate: Candidate) -> Prediction:
    simulator = Simulator(job, fleet, candidate)
    rare = candidate.strategy in (*PARAMETER, *ASYNCHRONOUS)
    period = math.lcm(candidate.every if rare else 1, candidate.exchange_every)
    before, after, span = _find_cycle(simulator, period)
    traffic = simulator.traffic
    pace = (after.now - before.now) / span
    batches = np.array(candidate.batches, dtype=float)
    sent = (after.sent - before.sent) / span
    if candidate.strategy in ASYNCHRONOUS and not STRATEGIES[candidate.strategy].bounded:
        step_s = float(batches.sum() / (batches / pace).sum())
        share = step_s / pace  # of its own steps that a cluster takes in one of the fleet
        sent = sent * np.where(np.arange(len(pace)) > 0, share, share[:, None])
    else:
        step_s = float(pace.max())
        pace = np.full_like(pace, step_s)
    ranks = np.array([site.ranks for site in fleet.sites], dtype=float)
    flops = np.array([site.flops for site in fleet.sites])
    busy = traffic.compute_s * candidate.micro_batches
    useful = training_flops_per_token(job.model, job.sequence_length) * candidate.sequences
    return Prediction(
        step_s=step_s,
        wan_bytes={(source, target): float(sent[source, target]) for source, target in fleet.paths},
        compute_utilisation=float((busy / pace * ranks).sum() / ranks.sum()),
        mfu=useful * job.sequence_length / step_s / float((flops * ranks).sum()),
        terms={what: (seconds - before.waits[what]) / span for what, seconds in after.waits.items()},
        memory=traffic.memory,
    )
