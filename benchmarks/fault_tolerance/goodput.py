"""Goodput of small fleets under cluster failures, compared with the planner's and the simulator's predictions.

Three fleets train concurrently, so that other load on the machine affects them equally. The first has no failures. In
the other two, clusters are killed and restarted on the same schedule. The second fleet continues without them (the
default); the third stops and resumes from a checkpoint (`fabric.min_clusters` = all). Goodput is the number of tokens
trained on relative to the first fleet. Steps with masked experts do not count; steps on frozen replicas do.

Failures are Poisson-distributed or follow a GPU availability trace in the format of github.com/eth-easl/sailor
(`sailor/Controller/trace_based`): a JSON list of {"Time": seconds, "GPUs": count}. The trace is scaled to the
benchmark's duration, and a cluster is up while there are enough GPUs for it and all earlier clusters.

The simulator gets the actual outage times and the step time; the formula gets their rates and means. Slow links and
lost disks are not covered here.
"""

from __future__ import annotations

import itertools
import json
import os
import random
import statistics
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks import fleet
from benchmarks.fault_tolerance.fault_fleets import BATCH, Setting
from benchmarks.fault_tolerance.goodput_fleet import Away, Record, training
from benchmarks.fault_tolerance.goodput_predicted import Asked, formula, simulated
from benchmarks.fleet import say

UNDISTURBED, GO_ON, STOP = "no failures", "survivors continue", "all stop"


@dataclass(frozen=True)
class Schedule:
    """A schedule of cluster outages."""

    label: str
    absences: tuple[Away, ...]
    spares: bool
    """Whether an outage is skipped if its cluster is not training at that time."""


def by_chance(clusters: int, gap_s: float, away_s: float, seconds: float, rng: random.Random) -> Schedule:
    """Return a schedule of fixed-length outages at exponentially distributed intervals."""
    absences = []
    for cluster in range(clusters):
        at_s = rng.expovariate(1 / gap_s)
        while at_s < seconds:
            absences.append(Away(cluster, at_s, at_s + away_s))
            at_s += away_s + rng.expovariate(1 / gap_s)
    return Schedule(f"random, mean gap {gap_s:g} s", tuple(absences), spares=True)


def by_trace(path: Path, clusters: int, seconds: float) -> Schedule:
    """Return the outages of a GPU availability trace, scaled to last `seconds`.

    Raises:
        ValueError: the file is malformed, or the trace never has one GPU per cluster.
    """
    try:
        rows = [(float(row["Time"]), int(row["GPUs"])) for row in json.loads(path.read_text())]
    except (OSError, ValueError, TypeError, KeyError) as error:
        raise ValueError(f"{path}: expected a JSON list of {{Time, GPUs}}: {error!r}") from None
    times_s = [time_s for time_s, _ in rows]
    if len(rows) < 2 or any(later <= earlier for earlier, later in itertools.pairwise(times_s)):
        raise ValueError(f"{path}: Time: expected two rows or more, each later than the one before")
    each = max(gpus for _, gpus in rows) // clusters
    if not each:
        raise ValueError(f"{path}: GPUs: expected at least {clusters} at some time, one for each cluster")
    begin_s, end_s = times_s[0], times_s[-1]
    absences = []
    for cluster in range(clusters):
        since_s = None
        for at_s, gpus in rows:
            now_s = (at_s - begin_s) / (end_s - begin_s) * seconds
            there = gpus >= (cluster + 1) * each
            if not there and since_s is None:
                since_s = now_s
            elif there and since_s is not None:
                absences.append(Away(cluster, since_s, now_s))
                since_s = None
        if since_s is not None:
            absences.append(Away(cluster, since_s, seconds))
    times = (end_s - begin_s) / seconds
    return Schedule(f"{path.stem}, {times:.0f} times as fast", tuple(absences), spares=False)


def play(schedule: Schedule, setting: Setting, pause_s: float, seconds: float) -> dict[str, Record]:
    """Run the three fleets under an outage schedule and return their measurements."""
    clusters = len(setting.names)
    least = {UNDISTURBED: 1, GO_ON: 1, STOP: clusters}
    with (
        tempfile.TemporaryDirectory(prefix="goodput-") as home,
        training(Path(home), setting, pause_s, least) as fleets,
    ):
        say(f"{schedule.label}: {len(schedule.absences)} outages in {seconds:g} s")
        for label, one in fleets.items():
            one.begin(() if label == UNDISTURBED else schedule.absences, spares=schedule.spares)
        end_s = time.monotonic() + seconds
        while time.monotonic() < end_s:
            for one in fleets.values():
                one.poll()
            time.sleep(0.05)
        return {label: one.record(seconds) for label, one in fleets.items()}


COLUMNS = {
    "outage schedule": "{schedule}",
    "on failure": "{then}",
    "outages": "{times}",
    "start, s": "{start_s:.1f}",
    "replica steps": "{replica_steps}",
    "masked steps": "{masked_steps}",
    "waited, s": "{waited_s:.1f}",
    "**goodput**": "**{goodput:.2f}**",
    "simulated": "{simulated:.2f}",
    "formula": "{formula:.2f}",
}


def rows_of(
    schedule: Schedule, records: Mapping[str, Record], setting: Setting, seconds: float
) -> Iterator[dict[str, Any]]:
    """Yield the measured and predicted goodput of the two fleets with outages."""
    safe = records[UNDISTURBED]
    for then in (GO_ON, STOP):
        record = records[then]
        asked = Asked(
            clusters=len(setting.names),
            batch=BATCH,
            every=int(setting.sections.get("sync", {}).get("every", 1)),
            step_s=safe.step_s,
            seconds=seconds,
            absences=record.absences,
            starts_s=record.starts_s,
            all_stop=then == STOP,
        )
        yield {
            "schedule": schedule.label,
            "then": then,
            "times": len(record.absences),
            "start_s": statistics.median(record.starts_s) if record.starts_s else 0.0,
            "step_s": safe.step_s,
            "replica_steps": record.replica_steps,
            "masked_steps": record.masked_steps,
            "waited_s": record.waited_s,
            "goodput": record.tokens / safe.tokens,
            "simulated": simulated(asked),
            "formula": formula(asked),
        }


def settings(clusters: int, every: int) -> Setting:
    """Return a fleet of single-rank clusters: all-reduce if `every` is 1, otherwise DiLoCo with local routing."""
    sections: dict[str, Any] = {}
    if every > 1:
        sections = {
            "sync": {"strategy": "diloco", "every": every},
            "experts": {"exchange": "local"},
            "placement": {"policy": "replicated"},
        }
    return Setting(sizes=(1,) * clusters, sections=sections)


def main(words: Sequence[str] | None = None) -> None:
    parser = fleet.command_line(
        "goodput",
        __doc__,
        """  outages    the number of outages
  start      the median time from the end of an outage until the cluster reads data again
  goodput    the tokens trained on without masking, relative to the fleet without outages
  simulated  the goodput that `moe_fragment.planning.replay` predicts for the same outages
  formula    the planner's closed-form prediction from the same failure rates""",
    )
    parser.add_argument(
        "--clusters", type=int, choices=(2, 3), default=3, help="number of single-rank clusters (default 3)"
    )
    parser.add_argument(
        "--seconds", type=float, default=120.0, help="duration of each schedule (default 120)"
    )
    parser.add_argument(
        "--gaps",
        type=float,
        nargs="*",
        default=[90.0, 30.0],
        help="mean seconds until a cluster fails (default 90 30)",
    )
    parser.add_argument(
        "--away", type=float, default=5.0, help="duration of an outage in seconds (default 5)"
    )
    parser.add_argument("--trace", type=Path, metavar="FILE", help="GPU availability trace in JSON")
    parser.add_argument("--step", type=float, default=0.8, help="compute seconds per step (default 0.8)")
    parser.add_argument(
        "--every", type=int, default=1, help="DiLoCo sync interval in steps (default: all-reduce)"
    )
    parser.add_argument("--seed", type=int, default=0, help="seed for the outages (default 0)")
    options = parser.parse_args(words)
    os.environ.update(DS_ACCELERATOR="cpu", OMP_NUM_THREADS="1")
    setting, seconds = settings(options.clusters, options.every), options.seconds
    schedules = [
        by_chance(options.clusters, gap_s, options.away, seconds, random.Random(f"{options.seed} {gap_s}"))
        for gap_s in options.gaps
    ]
    if options.trace is not None:
        try:
            schedules.append(by_trace(options.trace, options.clusters, seconds))
        except ValueError as error:
            parser.error(str(error))
    rows: list[dict[str, Any]] = []
    for schedule in schedules:
        records = play(schedule, setting, options.step, seconds)
        rows += rows_of(schedule, records, setting, seconds)
        say(fleet.table(COLUMNS, rows[-2:]))
    fleet.answer("goodput", {"rows": rows}, fleet.table(COLUMNS, rows), as_json=options.json)


if __name__ == "__main__":
    main()
