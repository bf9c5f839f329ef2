"""Fault injection: measures what each fault costs the surviving clusters and checks that no committed work is lost.

Small fleets train under `moe-fragment launch`, or under `moe-fragment join` with one network namespace per cluster. At
random intervals a fault hits a cluster or the coordinator. Half of the faults are injected at a chosen point: in an
all-to-all, a commit vote, a sync, an evaluation or a save. In fleets of three or four clusters, some hit during another
cluster's rejoin. Afterwards the benchmark checks that every step was taken once by all present clusters, no data was
skipped or repeated, the trunks are bitwise equal, and no process or port leaked.

Two short runs also compare the final loss with and without faults against the variation between seeds.

All clusters share this machine's cores, so the timings do not transfer. Namespaces and small disks require root.
"""

from __future__ import annotations

import argparse
import itertools
import json
import math
import random
import re
import shutil
import signal
import statistics
import sys
import tempfile
import time
import traceback
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

import psutil

from benchmarks import fleet
from benchmarks.fault_tolerance.fault_checks import examine
from benchmarks.fault_tolerance.fault_fleets import SETTINGS, Launched, Run, Setting, running
from benchmarks.fault_tolerance.fault_kinds import FAULTS, Fault
from benchmarks.fault_tolerance.fault_rank import CHECKPOINT, EVALUATION, MERGE, TOKENS, VOTE
from benchmarks.fleet import say

LOG_DELAY_S = 0.5
"""A step that finished before a fault may be logged up to this many seconds after it."""
CAUGHT_WITHIN_S = 20.0
"""The timeout for a rank to reach an injection point."""
CONCURRENT_FAULTS = ("a rank killed", "a cluster killed", "a rank frozen", "a rank paused")
"""The faults that may be injected while another cluster is rejoining."""
LOSS, COMPARED = "losses of ", ("three clusters, all-reduce", "2 + 1 ranks, DiLoCo")
STEPS, SEEDS, FEW = 800, 4, 2
"""The number of steps, fault-free seeds and faults in a loss comparison."""


@dataclass(frozen=True)
class InjectedFault:
    """An injected fault with its wall-clock start and end times."""

    fault: str
    cluster: str
    moment: str
    """The injection point; empty if the fault was injected at a random time."""
    at_s: float
    done_at_s: float = math.inf

    def __str__(self) -> str:
        return f"{self.fault}: {self.cluster}{', during ' * bool(self.moment)}{self.moment}"


def inject(run: Run, rng: random.Random, fault: Fault, cluster: str) -> InjectedFault:
    """Inject a fault, at an injection point half of the time. Raise `RuntimeError` on an unexpected outcome."""
    moment, caught = "", None
    if fault.caught and rng.random() < 1 / 2:
        moment = rng.choice(_moments(run.setting))
        exchange = 1 + rng.randrange(run.setting.exchanges) if moment == TOKENS else 0
        caught = _catch(run, cluster, moment, exchange)
        moment = moment * bool(caught) + f" (number {exchange})" * bool(caught and exchange)
    injected = InjectedFault(fault.name, cluster, moment, time.time())
    say(f"  {time.strftime('%H:%M:%S')} {injected}")
    try:
        injection = fault.act(run, cluster, rng)
        stays = next(injection)
        if caught is not None and caught != stays and caught.is_running():
            caught.send_signal(signal.SIGCONT)
        for _ in injection:
            pass
    except (RuntimeError, psutil.Error) as error:
        raise RuntimeError(f"{injected}: {error}") from error
    return replace(injected, done_at_s=time.time())


def _moments(setting: Setting) -> list[str]:
    moments = [EVALUATION, CHECKPOINT]
    if not setting.is_asynchronous:
        moments.append(MERGE)
    if not setting.routes_locally:
        moments += [VOTE, TOKENS, TOKENS]
    return moments


def _catch(run: Run, cluster: str, moment: str, exchange: int) -> psutil.Process | None:
    """Pause a rank at an injection point and return it, or return None on timeout."""
    run.moments[cluster].ask(moment, exchange)
    deadline = time.monotonic() + CAUGHT_WITHIN_S
    while run.moments[cluster].caught() is None and time.monotonic() < deadline:
        time.sleep(0.002)
    return run.moments[cluster].forget()


def campaign(
    run: Run,
    count: int,
    gap_s: float,
    rng: random.Random,
    injected: list[InjectedFault],
    kinds: Sequence[str],
) -> None:
    """Inject `count` faults at exponentially distributed intervals, waiting for recovery before each.

    With more than two clusters, some faults follow immediately, but always leave one cluster with a complete trunk.
    """
    deck = _deck([FAULTS[name] for name in kinds if FAULTS[name].fits(run.setting)], rng)
    while len(injected) < count:
        run.until(
            lambda: run.has_recovered(injected[-1].done_at_s + LOG_DELAY_S if injected else 0.0),
            "all clusters train",
        )
        time.sleep(rng.expovariate(1 / gap_s))
        # The launcher waits for minutes if a cluster fails many times in quick succession.
        lately = [one.cluster for one in injected[-4:]]
        names = [name for name in run.setting.names if lately != [name] * 4]
        injected.append(inject(run, rng, next(deck), rng.choice(names)))
        alone = len(run.setting.names) == 2 or injected[-1].fault not in CONCURRENT_FAULTS
        if not alone and len(injected) < count and rng.random() < 1 / 3:
            time.sleep(rng.uniform(0.0, 2 * run.setting.heartbeat_s))
            others = [name for name in run.setting.names if name != injected[-1].cluster]
            injected.append(inject(run, rng, FAULTS[rng.choice(CONCURRENT_FAULTS)], rng.choice(others)))
    if injected:
        run.until(lambda: run.has_recovered(injected[-1].done_at_s + LOG_DELAY_S), "all clusters train")


def _deck(kinds: list[Fault], rng: random.Random) -> Iterator[Fault]:
    """Yield the faults endlessly, reshuffled on each pass."""
    while True:
        yield from rng.sample(kinds, len(kinds))


def longest_gap_s(run: Run, cluster: str, begin_s: float, end_s: float, until_s: float) -> float:
    """Return a running cluster's longest gap between steps that overlaps the period, ignoring steps after `until_s`."""
    times = [row["time"] for row in run.steps(cluster) if row["time"] < until_s]
    gaps = itertools.pairwise(times)
    return max(
        (later - earlier for earlier, later in gaps if later > begin_s and begin_s - 1.0 < earlier < end_s),
        default=0.0,
    )


def _began(run: Run, cluster: str, begin_s: float, end_s: float) -> bool:
    """Return whether a cluster restarted during the period."""
    return any(begin_s < row["time"] < end_s for row in run.rows(cluster, "metrics") if "resume_step" in row)


def costs(run: Run, injected: Sequence[InjectedFault]) -> Iterator[dict[str, Any]]:
    """Yield each fault's longest delay to another cluster and the time until the fleet recovered."""
    for at, one in enumerate(injected):
        back_s = next(
            (
                row["time"]
                for row in run.steps(one.cluster)
                if row["time"] > one.done_at_s + LOG_DELAY_S and not row.get("absent")
            ),
            time.time(),
        )
        # Observe each survivor only until a later fault hits it.
        others = {
            name: next((later.at_s for later in injected[at + 1 :] if later.cluster == name), math.inf)
            for name in run.setting.names
            if name != one.cluster
        }
        lived = {name: until for name, until in others.items() if not _began(run, name, one.at_s, back_s)}
        others = lived or others

        def longest(begin_s: float, end_s: float) -> float:
            return max(longest_gap_s(run, name, begin_s, end_s, until) for name, until in others.items())  # noqa: B023

        yield {
            "fault": one.fault,
            "pause_s": longest(one.at_s, one.done_at_s + LOG_DELAY_S),
            "back_s": back_s - one.at_s,
            "welcome_s": longest(back_s - LOG_DELAY_S, back_s),
        }


def compare_losses(label: str, count: int, seed: int) -> tuple[dict[str, Any], list[str]]:
    """Compare the final evaluation loss after faults with fault-free runs under several seeds."""
    setting = replace(SETTINGS[label], steps=STEPS, disks=False)
    undisturbed, violations = [], []
    for each in range(SEEDS):
        loss, faults = _loss(replace(setting, seed=each), 0, random.Random(0))
        say(f"  loss {loss:.4f} without faults, seed {each}")
        undisturbed.append(loss)
        violations += faults
    disturbed, faults = _loss(setting, count, random.Random(f"{seed} {label}"))
    say(f"  loss {disturbed:.4f} after {count} faults, seed 0")
    spread = max(undisturbed) - min(undisturbed)
    if not abs(disturbed - undisturbed[0]) <= spread:
        faults.append(
            f"loss {disturbed:.4f} after faults, {undisturbed[0]:.4f} without; seeds differ by {spread:.4f}"
        )
    return {"undisturbed": undisturbed, "disturbed": disturbed}, violations + faults


def _loss(setting: Setting, count: int, rng: random.Random) -> tuple[float, list[str]]:
    """Train with `count` faults and return the final evaluation loss and any violations."""
    with tempfile.TemporaryDirectory(prefix="faults-") as home, running(Path(home), setting) as run:
        injected: list[InjectedFault] = []
        try:
            campaign(run, count, 1.0, rng, injected, CONCURRENT_FAULTS)
        except RuntimeError as error:
            if run.command("").poll() != 0:  # otherwise the run just finished before the last fault
                return math.nan, [f"after {injected[-1] if injected else 'startup'}: {error}", *run.stop()]
        run.command("").wait()
        loss = run.rows(setting.names[0], "evaluations")[-1]["loss"]
        return loss, run.stop() + examine(run)


def put_to_the_test(
    setting: Setting,
    count: int,
    gap_s: float,
    seed: str,
    kinds: Sequence[str] = tuple(FAULTS),
    keep: Path | None = None,
) -> tuple[list[dict[str, Any]], list[str]]:
    """Inject `count` faults and return their costs and any violations. On violations, copy the logs to `keep`."""
    rng = random.Random(seed)
    with tempfile.TemporaryDirectory(prefix="faults-") as home, running(Path(home), setting) as run:
        injected: list[InjectedFault] = []
        violations = []
        try:
            campaign(run, count, gap_s, rng, injected, kinds)
        except RuntimeError as error:
            violations.append(f"after {injected[-1] if injected else 'startup'}: {error}")
        violations += run.stop()
        if isinstance(run, Launched) and setting.is_asynchronous:
            violations += run.finish()
        violations += examine(run)
        if violations and keep is not None:
            shutil.rmtree(keep, ignore_errors=True)
            shutil.copytree(home, keep, ignore=shutil.ignore_patterns("step-*", "ballast"))
        return [
            asdict(one) | cost for one, cost in zip(injected, costs(run, injected), strict=True)
        ], violations


COLUMNS = {
    "fault": "{fault}",
    "count": "{times}",
    "pause, median s": "{pause_s:.1f}",
    "recovery, s": "{back_s:.1f}",
    "rejoin, s": "{welcome_s:.1f}",
}
LOSSES = {
    "fleet": "{fleet}",
    "faults": "{faults}",
    "loss with faults": "{disturbed:.4f}",
    "without faults": "{twin:.4f}",
    "with other seeds": "{least:.4f} to {most:.4f}",
}


def summary(rows: Sequence[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Return the median costs of each kind of fault."""
    result = []
    for fault in FAULTS:
        if matching := [row for row in rows if row["fault"] == fault]:
            medians = {
                key: statistics.median(row[key] for row in matching)
                for key in ("pause_s", "back_s", "welcome_s")
            }
            result.append({"fault": fault, "times": len(matching), **medians})
    return result


def part(label: str, count: int, options: argparse.Namespace) -> dict[str, Any]:
    """Run one fleet or loss comparison, or return its result from the results file."""
    key = {"fleet": label, "faults": count, "gap": options.gap, "seed": options.seed, "kinds": options.kinds}
    if options.results.exists():
        for line in options.results.read_text().splitlines():
            if key.items() <= (result := json.loads(line)).items():
                say(f"{label}: skipped, result already in {options.results}")
                return result
    say(f"{time.strftime('%H:%M:%S')} {label}: {count} faults")
    losses: dict[str, Any] = {}
    rows: list[dict[str, Any]] = []
    try:
        if label.startswith(LOSS):
            losses, violations = compare_losses(label.removeprefix(LOSS), count, options.seed)
        else:
            keep = options.results.with_suffix("") / re.sub(r"\W+", "-", label)
            seed = f"{options.seed} {label}"
            rows, violations = put_to_the_test(SETTINGS[label], count, options.gap, seed, options.kinds, keep)
            say(fleet.table(COLUMNS, summary(rows)))
            if violations:
                say(f"logs saved to {keep}")
    except Exception:  # continue with the remaining fleets
        violations = [traceback.format_exc()]
    result = {**key, "rows": rows, **losses, "wrong": violations}
    for message in result["wrong"]:
        say(f"VIOLATION: {message}")
    options.results.parent.mkdir(parents=True, exist_ok=True)
    with options.results.open("a") as file:
        file.write(f"{json.dumps(result)}\n")
    return result


def main() -> None:
    parser = fleet.command_line(
        "faults",
        __doc__,
        """  pause      a surviving cluster's longest gap between steps at the time of the fault
  recovery   the time until the affected cluster trains with the fleet again
  rejoin     a surviving cluster's longest gap between steps during the rejoin""",
    )
    labels = [*SETTINGS, *(LOSS + label for label in COMPARED)]
    parser.add_argument(
        "--faults", type=int, default=100, help="total number of faults over all fleets (default 100)"
    )
    parser.add_argument("--gap", type=float, default=5.0, help="mean seconds between faults (default 5)")
    parser.add_argument(
        "--seed", type=int, default=0, help="seed for the faults and their timing (default 0)"
    )
    parser.add_argument(
        "--fleets",
        nargs="+",
        choices=labels,
        default=labels,
        metavar="LABEL",
        help=f"fleets to run: {', '.join(labels)}",
    )
    parser.add_argument(
        "--kinds",
        nargs="+",
        choices=FAULTS,
        default=list(FAULTS),
        metavar="FAULT",
        help=f"faults to inject: {', '.join(FAULTS)}",
    )
    parser.add_argument(
        "--results",
        type=Path,
        default=Path("runs/faults.jsonl"),
        metavar="FILE",
        help="file for one result per fleet; a rerun skips finished fleets (default runs/faults.jsonl)",
    )
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # to leave no fleet, network or disk behind
    fleets = [label for label in options.fleets if label in SETTINGS]
    counts = {label: (options.faults + at) // len(fleets) for at, label in enumerate(fleets)}
    parts = [part(label, counts.get(label, FEW), options) for label in options.fleets]
    violations = [f"{one['fleet']}: {message}" for one in parts for message in one["wrong"]]
    losses = [one for one in parts if "disturbed" in one]
    text = [
        fleet.table(COLUMNS, summary([row for one in parts for row in one["rows"]])),
        "",
        *([fleet.table(LOSSES, [_compared(one) for one in losses]), ""] if losses else []),
        *(violations or ["No committed work was lost."]),
    ]
    fleet.answer("faults", {"parts": parts}, "\n".join(text), as_json=options.json)
    sys.exit(bool(violations))


def _compared(one: Mapping[str, Any]) -> dict[str, Any]:
    seeds = one["undisturbed"]
    return {
        **one,
        "fleet": one["fleet"].removeprefix(LOSS),
        "twin": seeds[0],
        "least": min(seeds),
        "most": max(seeds),
    }


if __name__ == "__main__":
    main()
