"""The ranges of steps in which a cluster was absent, for a run's summary and its charts."""

from __future__ import annotations

from typing import Any

import numpy as np
import numpy.typing as npt

from moe_fragment.observe.layout import STEP_DISCARDED
from moe_fragment.observe.merged_log import MergedLog

Absence = dict[str, Any]
"""One outage: `cluster`, `first_step`, `last_step` (inclusive), `back` and `experts_step`. See `summarise`."""


def find_absences(log: MergedLog) -> list[Absence]:
    """Return one record per cluster outage, sorted by first step."""
    steps = log.step_numbers
    absences: list[Absence] = []
    healed = log.events[log.events["kind"] == "healed"]
    retried = set(log.events.loc[log.events["kind"] == STEP_DISCARDED, "step"] + 1)
    for name, missed in log.absent.groupby("cluster", observed=True)["step"]:
        places = np.searchsorted(steps, missed)
        recorded = log.steps.loc[log.steps["cluster"] == name, "step"].to_numpy()
        for outage in np.split(places, np.flatnonzero(np.diff(places) > 1) + 1):
            last = int(steps[outage[-1]])
            first = int(steps[outage[0]])
            if first not in retried and (present := _last_presence(log, recorded, first)):
                # With local steps, peers only notice an outage at their next outer step.
                first = int(steps[np.searchsorted(steps, present) + 1])
            # The outage's last steps are in no log if the cluster that trained them lost its disk.
            next_step = int(steps[outage[-1] + 1]) if last < steps[-1] else last + 1
            rejoins = healed[(healed["cluster"] == name) & healed["step"].between(last, next_step - 1)]
            experts_step = None
            if len(rejoins):
                last = int(rejoins["step"].iloc[-1])
                # Experts restored from live replicas are up to date.
                experts_step = rejoins["fields"].iloc[-1].get("experts_step", last)
            absences.append(
                {
                    "cluster": str(name),
                    "first_step": first,
                    "last_step": last,
                    "back": last < int(steps[-1]) and (name in log.members or bool((recorded > last).any())),
                    "experts_step": experts_step,
                }
            )
    return sorted(absences, key=lambda absence: absence["first_step"])


def _last_presence(log: MergedLog, recorded: npt.NDArray[np.int64], noticed: int) -> int:
    """Return the last step before `noticed` that a cluster is known to have trained, or 0.

    `recorded` holds the steps in its own log, which ends early if the cluster lost its disk. A synchronous outer step
    that its peers completed also proves its presence.
    """
    logged = int(recorded[recorded < noticed].max(initial=0))
    rows = log.steps.reindex(columns=["step", "trunk_cosine"]).dropna()
    rows = rows[rows["trunk_cosine"] != 0]  # asynchronous syncs compare no updates, and log 0
    synced = rows.loc[rows["step"].between(logged + 1, noticed - 1), "step"]
    # One overlapped outer step can still complete after a failure.
    return int(synced.max()) if synced.nunique() > 1 else logged
