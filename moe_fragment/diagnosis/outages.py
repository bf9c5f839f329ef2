"""Finds outages in the log of a training run.

It reports lost clusters, pauses of the whole fleet and an unreachable coordinator. It also reports steps in which some
experts were excluded from routing.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from moe_fragment.diagnosis.causes import Suspect
from moe_fragment.diagnosis.evidence import Evidence, format_steps, step_ranges
from moe_fragment.observe import outages
from moe_fragment.observe.absences import Absence
from moe_fragment.observe.layout import GONE, REPLICA_AGE
from moe_fragment.prose import join_names
from moe_fragment.settings.experts import MASKING_COST
from moe_fragment.units import format_duration

if TYPE_CHECKING:
    import pandas as pd


def find_outages(evidence: Evidence) -> Iterator[Suspect]:
    """Yield the outages in a run's log as possible causes of a training problem.

    Periods in which tokens were routed only within their own cluster also count, if the model is pretrained. Such a
    model has learned to rely on all of its experts, so this restriction acts like an outage.
    """
    absent_experts = outages.absent_experts(evidence.log)
    for absence in evidence.absences:
        yield _absence(evidence, absence, absent_experts)
    yield from map(_wait, outages.waits(evidence.log))
    for outage in outages.coordinator_outages(evidence.log):
        detail = f"{join_names(outage.clusters)} could not reach the coordinator for {format_duration(outage.seconds)}"
        yield Suspect("lost_coordinator", outage.first_step, outage.last_step, (detail,))
    for first, last in step_ranges(outages.locally_routed_steps(evidence.log)):
        detail = "local routing masked the pretrained experts of other clusters"
        yield Suspect("masked_experts", first, last, (detail, MASKING_COST))


def _absence(evidence: Evidence, absence: Absence, absent_experts: pd.DataFrame) -> Suspect:
    """Describe one period in which a cluster was absent, given the table from `outages.absent_experts`."""
    cluster = absence["cluster"]
    first = absence["first_step"]
    last = absence["last_step"]
    rows = absent_experts[
        (absent_experts["cluster"] == cluster) & absent_experts["step"].between(first, last)
    ]
    noticed = rows["step"].min()  # with local steps, this is later than `first`
    details = [
        event.message
        for event in evidence.events(GONE)
        if abs(event.step - noticed) <= 1 and event.message.startswith(f"cluster {cluster} ")
    ][:1] or [f"the cluster missed {last - first + 1} steps"]
    response = ""
    if served := int(rows["replicas"].sum()):
        response, age = "replicas", evidence.table(REPLICA_AGE).loc[first:last].max().max()
        details.append(f"frozen replicas served its experts in {served} steps")
        details += [f"the replicas were up to {age:.0f} steps old"] if age > 0 else []
    if masked := int(rows["masked"].sum()):
        response = "masked"
        details += [f"its experts were masked in {masked} steps", MASKING_COST]
    return Suspect(
        "lost_cluster", first, last, (*details,), f"cluster {cluster}", (cluster,), response=response
    )


def _wait(wait: outages.Wait) -> Suspect:
    details, first = [wait.reason], wait.step + 1
    if wait.continued_from is None:
        details.append("training has not continued since")
    elif wait.continued_from < wait.step:
        first = wait.continued_from + 1
        details.append(f"the rollback repeated {format_steps(first, wait.step)}")
    return Suspect(
        "lost_cluster",
        first,
        wait.step + 1,
        (*details,),
        f"cluster {join_names(wait.clusters)}" if wait.clusters else "",
        wait.clusters,
        lost_s=wait.seconds or 0.0,
        response="waited",
    )
