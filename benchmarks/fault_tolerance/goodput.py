"""Goodput of small fleets whose clusters fail and come back, beside what the planner and the simulator predict.

Three fleets train side by side, so that whatever else this machine does slows all of them alike. Nothing happens to the
first. In the others clusters are killed at the same moments, and started again when their machines are back: in the
second the others go on, as they do by default; in the third everybody stops and starts again from a checkpoint
(`fabric.min_clusters` = all). Goodput is the tokens trained on over those of the first.

Clusters are lost by chance (Poisson), and as a trace of available GPUs says, in the format of those in
github.com/eth-easl/sailor (`sailor/Controller/trace_based`): a JSON list of {"Time": seconds, "GPUs": how many}. It is
squeezed into the time given, and a cluster is there while there are enough GPUs for it and those before it.

The simulator is given the moments at which clusters were lost and could train again, and the time of a step; the
formula the same as rates and means. Not here: links that limit the pace, and losing disks (see `benchmarks.fault_tolerance.faults`).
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

UNDISTURBED, GO_ON, STOP = "undisturbed", "the others go on", "all stop"


@dataclass(frozen=True)
class Schedule:
    """When clusters are away."""

    label: str
    absences: tuple[Away, ...]
    spares: bool
    """See `ComingAndGoing.begin`."""


def by_chance(clusters: int, gap_s: float, away_s: float, seconds: float, draw: random.Random) -> Schedule:
    """Each cluster fails after exponential gaps, and is away for as long every time."""
    absences = []
    for cluster in range(clusters):
        at_s = draw.expovariate(1 / gap_s)
        while at_s < seconds:
            absences.append(Away(cluster, at_s, at_s + away_s))
            at_s += away_s + draw.expovariate(1 / gap_s)
    return Schedule(f"by chance, every {gap_s:g} s", tuple(absences), spares=True)


def by_trace(path: Path, clusters: int, seconds: float) -> Schedule:
    """The trace of a file, from its first row to its last, in so many seconds.

    Raises:
        ValueError: it has another format, or there are never enough GPUs.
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
    """What the three fleets make of a schedule."""
    clusters = len(setting.names)
    least = {UNDISTURBED: 1, GO_ON: 1, STOP: clusters}
    with (
        tempfile.TemporaryDirectory(prefix="goodput-") as home,
        training(Path(home), setting, pause_s, least) as fleets,
    ):
        say(f"{schedule.label}: {len(schedule.absences)} absences in {seconds:g} s")
        for label, one in fleets.items():
            one.begin(() if label == UNDISTURBED else schedule.absences, spares=schedule.spares)
        end_s = time.monotonic() + seconds
        while time.monotonic() < end_s:
            for one in fleets.values():
                one.look()
            time.sleep(0.05)
        return {label: one.record(seconds) for label, one in fleets.items()}


COLUMNS = {
    "clusters are lost": "{schedule}",
    "then": "{then}",
    "times": "{times}",
    "start, s": "{start_s:.1f}",
    "**goodput**": "**{goodput:.2f}**",
    "simulated": "{simulated:.2f}",
    "formula": "{formula:.2f}",
}


def rows_of(
    schedule: Schedule, records: Mapping[str, Record], setting: Setting, seconds: float
) -> Iterator[dict[str, Any]]:
    """Measured and predicted, of both fleets to which something happened."""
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
            "goodput": record.tokens / safe.tokens,
            "simulated": simulated(asked),
            "formula": formula(asked),
        }


def settings(clusters: int, every: int) -> Setting:
    """One rank each; they sum gradients, or keep their tokens and merge every so many steps."""
    sections: dict[str, Any] = {}
    if every > 1:
        sections = {
            "sync": {"strategy": "diloco", "every": every},
            "experts": {"exchange": "local"},
            "placement": {"policy": "replicated"},
        }
    return Setting(sizes=(1,) * clusters, sections=sections)


def main(words: Sequence[str] | None = None) -> None:
    """Entry point."""
    parser = fleet.command_line(
        "goodput",
        __doc__,
        """  times      how often a cluster was lost
  start      from when a lost cluster's machines are back until it reads data again, median
  goodput    tokens trained on, over those of the undisturbed fleet
  simulated  what `moe_fragment.planning.replay` says about the same absences
  formula    what plans are ranked by, from the same rates""",
    )
    parser.add_argument(
        "--clusters", type=int, choices=(2, 3), default=3, help="of one rank each (default 3)"
    )
    parser.add_argument("--seconds", type=float, default=120.0, help="of each schedule (default 120)")
    parser.add_argument(
        "--gaps",
        type=float,
        nargs="*",
        default=[90.0, 30.0],
        help="mean seconds until a cluster fails (default 90 30)",
    )
    parser.add_argument(
        "--away", type=float, default=5.0, help="seconds until its machines are back (default 5)"
    )
    parser.add_argument("--trace", type=Path, metavar="FILE", help="when there were how many GPUs")
    parser.add_argument("--step", type=float, default=0.8, help="seconds that a step computes (default 0.8)")
    parser.add_argument(
        "--every", type=int, default=1, help="steps between merges by DiLoCo (default: all-reduce)"
    )
    parser.add_argument("--seed", type=int, default=0, help="the same failures (default 0)")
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
