"""Faults in fleets that train: what each costs the other clusters, and whether anything that counted is lost.

Small fleets train by `moe-fragment launch`, and some by `moe-fragment join` with each cluster in a network of its own.
After random gaps something happens to one of their clusters, or to the coordinator (`fault_kinds.py`). Half of the
faults come at a chosen moment: in an exchange of tokens of any layer and micro-batch, while clusters vote, merge,
evaluate or save. In fleets of three and four some come while another cluster is still coming back. In the end each
fleet is told to stop, and its logs and checkpoints are examined: every step has been taken once, by all who were there;
nobody's data was skipped or read twice; the trunk is the same to the bit everywhere; no process and no open port is
left.

Two more fleets are short enough to be run several times: what they have learnt after some faults is put beside what
the same fleet learns undisturbed, and beside how far that depends on the seed.

Everything happens on this machine, whose cores a cluster that starts shares with those that train. Seconds say little
elsewhere. Needs root, for networks and small disks.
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
from benchmarks.fault_tolerance.fault_rank import CHECKPOINT, EVALUATION, MERGE, TOKENS, VERDICT
from benchmarks.fleet import say

SHORTLY_S = 0.5
"""Within so long a step may still be logged that was done before the fault."""
CAUGHT_WITHIN_S = 20.0
"""Longest wait for a rank to come to a moment."""
BESIDE = ("a rank killed", "a cluster killed", "a rank frozen", "a rank paused")
"""What happens to a cluster while another one is coming back."""
LOSS, COMPARED = "losses of ", ("three clusters, all-reduce", "2 + 1 ranks, DiLoCo")
STEPS, SEEDS, FEW = 800, 4, 2
"""Of a fleet whose loss is compared: its steps, with how many seeds it runs undisturbed, how many faults it gets."""


@dataclass(frozen=True)
class Struck:
    """A fault that has happened, with the times of day when it began and when it was done."""

    fault: str
    cluster: str
    moment: str
    """What the cluster was at; empty if nobody looked."""
    at_s: float
    done_at_s: float = math.inf

    def __str__(self) -> str:
        return f"{self.fault}: {self.cluster}{', when ' * bool(self.moment)}{self.moment}"


def strike(run: Run, draw: random.Random, fault: Fault, cluster: str) -> Struck:
    """Let something happen to a cluster; every second time at a moment.

    Raises:
        RuntimeError: it does not come to what it should.
    """
    moment, caught = "", None
    if fault.caught and draw.random() < 1 / 2:
        moment = draw.choice(_moments(run.setting))
        exchange = 1 + draw.randrange(run.setting.exchanges) if moment == TOKENS else 0
        caught = _catch(run, cluster, moment, exchange)
        moment = moment * bool(caught) + f" (exchange {exchange})" * bool(caught and exchange)
    struck = Struck(fault.name, cluster, moment, time.time())
    say(f"  {time.strftime('%H:%M:%S')} {struck}")
    try:
        happening = fault.act(run, cluster, draw)
        stays = next(happening)
        if caught is not None and caught != stays and caught.is_running():
            caught.send_signal(signal.SIGCONT)
        for _ in happening:
            pass
    except (RuntimeError, psutil.Error) as error:
        raise RuntimeError(f"{struck}: {error}") from error
    return replace(struck, done_at_s=time.time())


def _moments(setting: Setting) -> list[str]:
    moments = [EVALUATION, CHECKPOINT]
    if not setting.is_asynchronous:
        moments.append(MERGE)
    if not setting.keeps_tokens:
        moments += [VERDICT, TOKENS, TOKENS]
    return moments


def _catch(run: Run, cluster: str, moment: str, exchange: int) -> psutil.Process | None:
    """The rank that stands still there; None if none comes."""
    run.moments[cluster].ask(moment, exchange)
    deadline = time.monotonic() + CAUGHT_WITHIN_S
    while run.moments[cluster].caught() is None and time.monotonic() < deadline:
        time.sleep(0.002)
    return run.moments[cluster].forget()


def campaign(
    run: Run, count: int, gap_s: float, draw: random.Random, struck: list[Struck], kinds: Sequence[str]
) -> None:
    """Strike so often, after exponential gaps; the fleet is whole before, but for some strikes where it has more than
    two clusters: those follow at once, on one that is there, and leave at least one that has the whole trunk.
    """
    deck = _deck([FAULTS[name] for name in kinds if FAULTS[name].fits(run.setting)], draw)
    while len(struck) < count:
        run.until(
            lambda: run.is_whole(struck[-1].done_at_s + SHORTLY_S if struck else 0.0), "all clusters train"
        )
        time.sleep(draw.expovariate(1 / gap_s))
        # A cluster that is lost six times before it has trained for a while is given up.
        lately = [one.cluster for one in struck[-4:]]
        names = [name for name in run.setting.names if lately != [name] * 4]
        struck.append(strike(run, draw, next(deck), draw.choice(names)))
        alone = len(run.setting.names) == 2 or struck[-1].fault not in BESIDE
        if not alone and len(struck) < count and draw.random() < 1 / 3:
            time.sleep(draw.uniform(0.0, 2 * run.setting.heartbeat_s))
            others = [name for name in run.setting.names if name != struck[-1].cluster]
            struck.append(strike(run, draw, FAULTS[draw.choice(BESIDE)], draw.choice(others)))
    if struck:
        run.until(lambda: run.is_whole(struck[-1].done_at_s + SHORTLY_S), "all clusters train")


def _deck(kinds: list[Fault], draw: random.Random) -> Iterator[Fault]:
    """All of them in any order, again and again."""
    while True:
        yield from draw.sample(kinds, len(kinds))


# -- what is left ----------------------------------------------------------------------------------------------------


def longest_gap_s(run: Run, cluster: str, begin_s: float, end_s: float, until_s: float) -> float:
    """Longest time between two steps of a cluster that trained when a span began, some of it in the span.

    Nothing counts from `until_s` on.
    """
    times = [row["time"] for row in run.steps(cluster) if row["time"] < until_s]
    gaps = itertools.pairwise(times)
    return max(
        (later - earlier for earlier, later in gaps if later > begin_s and begin_s - 1.0 < earlier < end_s),
        default=0.0,
    )


def _began(run: Run, cluster: str, begin_s: float, end_s: float) -> bool:
    """Whether a cluster was started in a span."""
    return any(begin_s < row["time"] < end_s for row in run.rows(cluster, "metrics") if "resume_step" in row)


def costs(run: Run, struck: Sequence[Struck]) -> Iterator[dict[str, Any]]:
    """What each fault has cost the other cluster that was delayed most, and how long until all were there."""
    for at, one in enumerate(struck):
        back_s = next(
            (
                row["time"]
                for row in run.steps(one.cluster)
                if row["time"] > one.done_at_s + SHORTLY_S and not row.get("absent")
            ),
            time.time(),
        )
        # Until something happens to it as well.
        others = {
            name: next((later.at_s for later in struck[at + 1 :] if later.cluster == name), math.inf)
            for name in run.setting.names
            if name != one.cluster
        }
        lived = {name: until for name, until in others.items() if not _began(run, name, one.at_s, back_s)}
        others = lived or others

        def longest(begin_s: float, end_s: float) -> float:
            return max(longest_gap_s(run, name, begin_s, end_s, until) for name, until in others.items())  # noqa: B023

        yield {
            "fault": one.fault,
            "pause_s": longest(one.at_s, one.done_at_s + SHORTLY_S),
            "back_s": back_s - one.at_s,
            "welcome_s": longest(back_s - SHORTLY_S, back_s),
        }


# -- what was learnt -------------------------------------------------------------------------------------------------


def learnt(label: str, count: int, seed: int) -> tuple[dict[str, Any], list[str]]:
    """Held-out losses of a fleet at its end: undisturbed under several seeds, and after faults under the first."""
    setting = replace(SETTINGS[label], steps=STEPS, disks=False)
    undisturbed, wrong = [], []
    for each in range(SEEDS):
        loss, faults = _loss(replace(setting, seed=each), 0, random.Random(0))
        say(f"  loss {loss:.4f} undisturbed, seed {each}")
        undisturbed.append(loss)
        wrong += faults
    disturbed, faults = _loss(setting, count, random.Random(f"{seed} {label}"))
    say(f"  loss {disturbed:.4f} after {count} faults, seed 0")
    spread = max(undisturbed) - min(undisturbed)
    if not abs(disturbed - undisturbed[0]) <= spread:
        faults.append(
            f"loss {disturbed:.4f} after faults, {undisturbed[0]:.4f} without; seeds differ by {spread:.4f}"
        )
    return {"undisturbed": undisturbed, "disturbed": disturbed}, wrong + faults


def _loss(setting: Setting, count: int, draw: random.Random) -> tuple[float, list[str]]:
    """Of a fleet to which so many things happen before its end."""
    with tempfile.TemporaryDirectory(prefix="faults-") as home, running(Path(home), setting) as run:
        struck: list[Struck] = []
        try:
            campaign(run, count, 1.0, draw, struck, BESIDE)
        except RuntimeError as error:
            if run.command("").poll() != 0:  # else it was through before all had happened
                return math.nan, [f"after {struck[-1] if struck else 'nothing'}: {error}", *run.stop()]
        run.command("").wait()
        loss = run.rows(setting.names[0], "evaluations")[-1]["loss"]
        return loss, run.stop() + examine(run)


# -- the program -----------------------------------------------------------------------------------------------------


def put_to_the_test(
    setting: Setting,
    count: int,
    gap_s: float,
    seed: str,
    kinds: Sequence[str] = tuple(FAULTS),
    keep: Path | None = None,
) -> tuple[list[dict[str, Any]], list[str]]:
    """Costs of so many faults of these kinds in a fleet, and what must not be; then its logs are copied to `keep`."""
    draw = random.Random(seed)
    with tempfile.TemporaryDirectory(prefix="faults-") as home, running(Path(home), setting) as run:
        struck: list[Struck] = []
        wrong = []
        try:
            campaign(run, count, gap_s, draw, struck, kinds)
        except RuntimeError as error:
            wrong.append(f"after {struck[-1] if struck else 'nothing'}: {error}")
        wrong += run.stop()
        if isinstance(run, Launched) and setting.is_asynchronous:
            wrong += run.finish()
        wrong += examine(run)
        if wrong and keep is not None:
            shutil.rmtree(keep, ignore_errors=True)
            shutil.copytree(home, keep, ignore=shutil.ignore_patterns("step-*", "ballast"))
        return [asdict(one) | cost for one, cost in zip(struck, costs(run, struck), strict=True)], wrong


COLUMNS = {
    "what happened": "{fault}",
    "times": "{times}",
    "pause, median s": "{pause_s:.1f}",
    "back after, s": "{back_s:.1f}",
    "welcome, s": "{welcome_s:.1f}",
}
LOSSES = {
    "fleet": "{fleet}",
    "faults": "{faults}",
    "loss after them": "{disturbed:.4f}",
    "without": "{twin:.4f}",
    "with other seeds": "{least:.4f} to {most:.4f}",
}


def summary(rows: Sequence[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Medians by fault."""
    found = []
    for fault in FAULTS:
        if of_it := [row for row in rows if row["fault"] == fault]:
            medians = {
                key: statistics.median(row[key] for row in of_it)
                for key in ("pause_s", "back_s", "welcome_s")
            }
            found.append({"fault": fault, "times": len(of_it), **medians})
    return found


def part(label: str, count: int, options: argparse.Namespace) -> dict[str, Any]:
    """What one fleet, or one comparison, has come to; from the results file if it is there."""
    key = {"fleet": label, "faults": count, "gap": options.gap, "seed": options.seed, "kinds": options.kinds}
    if options.results.exists():
        for line in options.results.read_text().splitlines():
            if key.items() <= (found := json.loads(line)).items():
                say(f"{label}: in {options.results} already")
                return found
    say(f"{time.strftime('%H:%M:%S')} {label}: {count} faults")
    losses: dict[str, Any] = {}
    rows: list[dict[str, Any]] = []
    try:
        if label.startswith(LOSS):
            losses, wrong = learnt(label.removeprefix(LOSS), count, options.seed)
        else:
            keep = options.results.with_suffix("") / re.sub(r"\W+", "-", label)
            seed = f"{options.seed} {label}"
            rows, wrong = put_to_the_test(SETTINGS[label], count, options.gap, seed, options.kinds, keep)
            say(fleet.table(COLUMNS, summary(rows)))
            if wrong:
                say(f"its logs are in {keep}")
    except Exception:  # the other fleets are still to come
        wrong = [traceback.format_exc()]
    found = {**key, "rows": rows, **losses, "wrong": wrong}
    for sentence in found["wrong"]:
        say(f"WRONG: {sentence}")
    options.results.parent.mkdir(parents=True, exist_ok=True)
    with options.results.open("a") as file:
        file.write(f"{json.dumps(found)}\n")
    return found


def main() -> None:
    """Entry point."""
    parser = fleet.command_line(
        "faults",
        __doc__,
        """  pause      longest gap between two steps of another cluster, when it happens
  back after until the cluster trains with the others again, or still does
  welcome    longest gap between two steps of another cluster, when it is let in""",
    )
    labels = [*SETTINGS, *(LOSS + label for label in COMPARED)]
    parser.add_argument("--faults", type=int, default=100, help="how many in all fleets (default 100)")
    parser.add_argument("--gap", type=float, default=5.0, help="mean seconds between them (default 5)")
    parser.add_argument("--seed", type=int, default=0, help="the same faults at the same gaps (default 0)")
    parser.add_argument(
        "--fleets", nargs="+", choices=labels, default=labels, metavar="LABEL", help=f"of {', '.join(labels)}"
    )
    parser.add_argument(
        "--kinds",
        nargs="+",
        choices=FAULTS,
        default=list(FAULTS),
        metavar="FAULT",
        help=f"of {', '.join(FAULTS)}",
    )
    parser.add_argument(
        "--results",
        type=Path,
        default=Path("runs/faults.jsonl"),
        metavar="FILE",
        help="gets a line for each fleet; the same command goes on after the last (default runs/faults.jsonl)",
    )
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # to leave no fleet, network or disk behind
    fleets = [label for label in options.fleets if label in SETTINGS]
    counts = {label: (options.faults + at) // len(fleets) for at, label in enumerate(fleets)}
    parts = [part(label, counts.get(label, FEW), options) for label in options.fleets]
    wrong = [f"{one['fleet']}: {sentence}" for one in parts for sentence in one["wrong"]]
    losses = [one for one in parts if "disturbed" in one]
    text = [
        fleet.table(COLUMNS, summary([row for one in parts for row in one["rows"]])),
        "",
        *([fleet.table(LOSSES, [_compared(one) for one in losses]), ""] if losses else []),
        *(wrong or ["Nothing that counted was lost."]),
    ]
    fleet.answer("faults", {"parts": parts}, "\n".join(text), as_json=options.json)
    sys.exit(bool(wrong))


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
