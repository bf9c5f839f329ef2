"""What a fleet does around a sync, as spans of time: for pictures; a trace has every single event instead.

Spans are of the mean cluster. Inside a step they are put together by kind, in the order in which they begin: where an
exchange follows every layer, computing and waiting take turns too often to be seen.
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
"""``sends``: the busiest link is in use. The others are what the cluster does: it computes (its own collectives among
it), waits for tokens of others (``exchange``), or for a sync or a verdict with them."""


@dataclass(frozen=True)
class Span:
    """Seconds from the start of the picture."""

    doing: Activity
    start_s: float
    end_s: float


def spans(job: Job, fleet: Fleet, candidate: Candidate, *, before: int, seconds: float) -> tuple[Span, ...]:
    """What happens from ``before`` steps ahead of a sync on, once rounds repeat.

    Args:
        job: what is trained; a share of the links `in_bytes`.
        fleet: on what.
        candidate: how.
        before: steps.
        seconds: how long to look.

    Raises:
        FieldError: the candidate does not fit the job or the fleet.
    """
    simulator = Simulator(job, fleet, candidate)
    rounds = 2 + before // candidate.every
    index = rounds * candidate.every - before
    run(simulator, 0, index)
    begin_s = now_s = float(simulator.now.mean())
    found: list[Span] = []
    while now_s < begin_s + seconds:
        earlier, queued = simulator.state(), simulator.links.free[1].copy()
        simulator.step(index)
        index += 1
        found += _cluster_spans(simulator, earlier, now_s)
        found += _link_spans(simulator, earlier, queued)
        now_s = float(simulator.now.mean())
    return _coalesce(found, begin_s, seconds)


def _cluster_spans(simulator: Simulator, earlier: StepState, now_s: float) -> list[Span]:
    """What clusters do in one step."""
    end_s, found = float(simulator.now.mean()), []
    waits = {what: seconds - earlier.waits[what] for what, seconds in simulator.waits.items()}
    waited: dict[Activity, float] = {
        "exchange": waits["exchange"],
        "sync": waits["sync"] + waits["meeting"],
    }
    computed_s = end_s - now_s - sum(waited.values())
    for doing, seconds in (("computes", computed_s), *waited.items()):
        found.append(Span(doing, now_s, now_s + max(0.0, seconds)))
        now_s = found[-1].end_s
    return found


def _link_spans(simulator: Simulator, earlier: StepState, queued: np.ndarray) -> list[Span]:
    """What the busiest link sends in one step: what clusters wait for ends with the step, what they do not begins
    there."""
    links, end_s = simulator.links, float(simulator.now.mean())
    busy = (links.sent - earlier.sent) / links.rate
    link = np.unravel_index(int(busy.argmax()), busy.shape)
    behind_s = float(links.free[1][link])
    if behind_s > queued[link]:
        return [Span("sends", max(float(queued[link]), end_s), behind_s)]
    return [Span("sends", max(float(earlier.now.mean()), end_s - float(busy[link])), end_s)]


def _coalesce(found: list[Span], begin_s: float, seconds: float) -> tuple[Span, ...]:
    """The spans inside the picture; those that follow each other as one."""
    joined: dict[Activity, list[Span]] = {}
    for span in found:
        start_s, end_s = span.start_s - begin_s, min(span.end_s - begin_s, seconds)
        if end_s - start_s < seconds * 1e-6:
            continue
        row = joined.setdefault(span.doing, [])
        if row and start_s - row[-1].end_s < seconds * 1e-6:
            start_s = row.pop().start_s
        row.append(Span(span.doing, start_s, end_s))
    return tuple(span for row in joined.values() for span in row)
