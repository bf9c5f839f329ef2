"""Keeps a run's outages up to date while a view follows its log and releases old steps."""

from __future__ import annotations

from collections.abc import Sequence

from moe_fragment.observe import RunLog
from moe_fragment.observe.absences import Absence, find_absences
from moe_fragment.viz.run import Run


def update_absences(known: Sequence[Absence], log: RunLog) -> list[Absence]:
    """Return the outages of the whole run, given those that were `known` before the last refresh of `log`.

    Dating the start of an outage can require steps that `log` has released. The run is therefore read again when an
    outage appears or is retracted, but not while one continues.
    """
    if not len(log.step_numbers):
        return list(known)
    recent = find_absences(log)
    updated = []
    for absence in known:
        continued = next((other for other in recent if _is_same_outage(absence, other)), None)
        if continued is not None:
            recent.remove(continued)
            updated.append({**continued, "first_step": absence["first_step"]})
        elif absence["last_step"] < log.step_numbers[0]:
            updated.append(absence)
    if recent or len(updated) < len(known):
        return find_absences(Run(log.paths).log)
    return updated


def _is_same_outage(known: Absence, recent: Absence) -> bool:
    adjoins = known["first_step"] <= recent["first_step"] <= known["last_step"] + 1
    return bool(adjoins and known["cluster"] == recent["cluster"])
