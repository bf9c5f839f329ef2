"""Builds a coarse timeline of the steps around a sync, for figures.

Spans are averaged over clusters and grouped by activity within each step, because compute and all-to-alls alternate
too quickly to draw. `trace.py` records individual events.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

import numpy as np

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.fleet import Fleet
from moe_fragment.planning.job import Job
from moe_fragment.planning.simulator.predict import run
from moe_fragment.planning.simulator.step import Simulator, StepState

Activity = Literal["computes", "exchange", "sync", "sends"]
"""A span's activity: `computes` (including intra-cluster collectives), waiting for an expert `exchange`, waiting
for a `sync` or commit vote, or `sends` on the busiest link."""


@dataclass(frozen=True)
class Span:
    """An interval of one activity, in seconds from the start of the timeline."""

    doing: Activity
    start_s: float
    end_s: float


def spans(job: Job, fleet: Fleet, candidate: Candidate, *, before: int, seconds: float) -> tuple[Span, ...]:
    """Simulate the training configuration `candidate` and return a timeline of its steady state.

    The timeline starts `before` steps before a trunk synchronization and is `seconds` long.

    A limit on cross-cluster token traffic must be in bytes. If `job` gives it as a fraction of link bandwidth, call
    `with_byte_budget` first.
    """
    simulator = Simulator(job, fleet, candidate)
    rounds = 2 + before // candidate.every
    index = rounds * candidate.every - before
    run(simulator, 0, index)
    begin_s = now_s = float(simulator.now.mean())
    timeline: list[Span] = []
    while now_s < begin_s + seconds:
        earlier, queued = simulator.state(), simulator.links.free[1].copy()
        simulator.step(index)
        index += 1
        timeline += _cluster_spans(simulator, earlier, now_s)
        timeline += _link_spans(simulator, earlier, queued)
        now_s = float(simulator.now.mean())
    return _coalesce(timeline, begin_s, seconds)


def _cluster_spans(simulator: Simulator, earlier: StepState, now_s: float) -> list[Span]:
    """Split the last simulated step into time spans for computing and for waiting, averaged over clusters.

    `earlier` is the simulator's state before the step. `now_s` is the time at which the step began.
    """
    end_s, timeline = float(simulator.now.mean()), []
    waits = {cause: seconds - earlier.waits[cause] for cause, seconds in simulator.waits.items()}
    waited: dict[Activity, float] = {"exchange": waits["exchange"], "sync": waits["sync"] + waits["meeting"]}
    computed_s = end_s - now_s - sum(waited.values())
    for activity, seconds in (("computes", computed_s), *waited.items()):
        timeline.append(Span(activity, now_s, now_s + max(0.0, seconds)))
        now_s = timeline[-1].end_s
    return timeline


def _link_spans(simulator: Simulator, earlier: StepState, queued: np.ndarray) -> list[Span]:
    """Return the time span in which the busiest link sends the data of the last simulated step.

    The span is an approximation for timeline figures. A transfer that blocks training is drawn at the end of the step.
    A background transfer is drawn after the step.

    Args:
        earlier: the simulator's state before the step.
        queued: for each link, the time at which the background transfers of previous steps finish.
    """
    links, end_s = simulator.links, float(simulator.now.mean())
    busy = (links.sent - earlier.sent) / links.rate
    link = np.unravel_index(int(busy.argmax()), busy.shape)
    background_s = float(links.free[1][link])
    if background_s > queued[link]:
        return [Span("sends", max(float(queued[link]), end_s), background_s)]
    return [Span("sends", max(float(earlier.now.mean()), end_s - float(busy[link])), end_s)]


def _coalesce(timeline: list[Span], begin_s: float, seconds: float) -> tuple[Span, ...]:
    """Clip the spans to the time window, and merge adjacent ones with the same activity."""
    joined: dict[Activity, list[Span]] = {}
    for span in timeline:
        start_s, end_s = span.start_s - begin_s, min(span.end_s - begin_s, seconds)
        if end_s - start_s < seconds * 1e-6:
            continue
        row = joined.setdefault(span.doing, [])
        if row and start_s - row[-1].end_s < seconds * 1e-6:
            start_s = row.pop().start_s
        row.append(Span(span.doing, start_s, end_s))
    return tuple(span for row in joined.values() for span in row)
