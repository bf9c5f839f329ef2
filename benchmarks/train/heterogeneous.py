"""Throughput of a fast and a slow cluster together, relative to the sum of their standalone throughputs.

A cgroup throttles the slow cluster (cgroup v1, needs root). The standalone runs are concurrent, because two
cores may slow each other down. The clusters then train together with fixed and automatic batch shares, under
all-reduce and DiLoCo. Halfway through, the slow cluster's CPU quota doubles, and the benchmark counts the
steps until the shares settle.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import psutil
import yaml

from benchmarks.fleet import ROOT, say
from moe_fragment.observe import RunLog

CPU = Path("/sys/fs/cgroup/cpu")
PERIOD_US = 10_000
"""The cgroup scheduling period. It is short so that a throttled process never stalls for long."""
SETTLED = 30
"""Steps allowed for the batch shares to adapt."""
MEASURED = 15
"""Steps measured at the end of each phase."""
BATCH = 128
"""Sequences per step: enough for a step to take over a second, which makes fixed costs negligible."""
SYNCS: dict[str, dict[str, Any]] = {
    "all-reduce": {"strategy": "allreduce"},
    "DiLoCo, every 5 steps": {"strategy": "diloco", "every": 5},
}


@contextlib.contextmanager
def groups() -> Iterator[dict[str, Path]]:
    """Create one cgroup per cluster, with priority over the machine's other jobs."""
    result = {name: CPU / f"moe-fragment-{os.getpid()}-{name}" for name in ("new", "old")}
    for group in result.values():
        group.mkdir()
        (group / "cpu.shares").write_text("262144")
        (group / "cpu.cfs_period_us").write_text(str(PERIOD_US))
    try:
        yield result
    finally:
        for group in result.values():
            while (group / "tasks").read_text():  # wait for the last process to exit
                time.sleep(0.1)
            group.rmdir()


def set_cpu_quota(group: Path, share: float) -> None:
    """Limit a cgroup to the fraction `share` of one core."""
    (group / "cpu.cfs_quota_us").write_text(str(round(PERIOD_US * share)))


def recipe(home: Path, name: str, clusters: Sequence[str], sync: dict[str, Any], shares: Any) -> Path:
    """Write a recipe that trains the demo model."""
    form = yaml.safe_load((ROOT / "recipes" / "demo.yaml").read_text())
    form["data"]["mixture"] = {}
    links = [{"between": [*clusters], "bandwidth": "10 Gbit/s", "rtt": "0.1 ms"}] if clusters[1:] else []
    form |= {
        "name": name,
        "out": str(home),
        "topology": {"clusters": [{"name": each, "processes": 1} for each in clusters], "links": links},
        "placement": {"policy": "replicated"},
        "experts": {"exchange": "local"},
        "sync": sync if clusters[1:] else {},
        "fabric": {},
        "deepspeed": str(ROOT / "ds_configs" / "zero1-fp32.json"),
        "train": {
            "steps": 100_000,
            "global_batch_size": BATCH,
            "learning_rate": 1e-3,
            "schedule": "constant",
        },
    }
    if shares is not None:
        form["train"]["shares"] = shares
    path = home / f"{name}.yaml"
    path.write_text(yaml.safe_dump(form))
    return path


@contextlib.contextmanager
def training(path: Path, groups: Mapping[str, Path]) -> Iterator[Path]:
    """Run a recipe with each cluster's ranks in its cgroup, and yield the run directory."""
    run = path.with_suffix("")
    with subprocess.Popen(
        [sys.executable, "-m", "moe_fragment.cli", "launch", str(path), "--quiet"],
        stdout=subprocess.DEVNULL,
        env={**os.environ, "DS_ACCELERATOR": "cpu", "OMP_NUM_THREADS": "1"},
    ) as launch:
        try:
            while not steps(run):
                if launch.poll() is not None:
                    raise RuntimeError(f"{path}: the run ended before its first step")
                time.sleep(0.5)
            for process in psutil.Process(launch.pid).children(recursive=True):
                words = process.cmdline()
                if "--cluster" in words:
                    group = groups[words[words.index("--cluster") + 1]]
                    for thread in process.threads():
                        (group / "tasks").write_text(str(thread.id))
            yield run
        finally:
            launch.terminate()


def steps(run: Path) -> int:
    """Return the number of steps that every cluster has completed."""
    result = [len(path.read_bytes().splitlines()) for path in run.glob("*/metrics.jsonl")]
    return min(result, default=0)


def wait(run: Path, count: int) -> int:
    """Wait for `count` more steps and return the total completed."""
    last = steps(run) + count
    while steps(run) < last:
        time.sleep(0.2)
    return last


def tokens_per_s(run: Path) -> float:
    """Return the throughput over the last `MEASURED` steps."""
    rows = RunLog(run).steps
    last = rows.groupby("cluster", observed=True)["step"].max().min()
    # Use wall time, because DiLoCo clusters wait for each other only at outer steps.
    ends_s = rows.groupby("step")["time"].max()
    counted = rows[(rows["step"] > last - MEASURED) & (rows["step"] <= last)]
    return float(counted["tokens"].sum() / (ends_s[last] - ends_s[last - MEASURED]))


def standalone_throughput(home: Path, groups: Mapping[str, Path]) -> dict[str, float]:
    """Return each cluster's standalone throughput in tokens per second."""
    with (
        training(recipe(home, "new", ["new"], {}, None), groups) as new,
        training(recipe(home, "old", ["old"], {}, None), groups) as old,
    ):
        wait(old, MEASURED + 3)
        return {run.name: tokens_per_s(run) for run in (new, old)}


def main(words: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--share", type=float, default=0.4, help="fraction of a core for the slow cluster (default 0.4)"
    )
    parser.add_argument("--sync", nargs="+", choices=SYNCS, default=[*SYNCS], help="default: both")
    parser.add_argument("--quick", action="store_true", help="skip the runs with fixed batch shares")
    options = parser.parse_args(words)
    table = [
        "| clusters | shares | tokens/s | relative to standalone | steps until shares settle |",
        "|---|---|---|---|---|",
    ]
    with tempfile.TemporaryDirectory(prefix="unequal-") as name, groups() as result:
        slow = result["old"]
        set_cpu_quota(slow, options.share)
        home = Path(name)
        baseline = standalone_throughput(home, result)
        for cluster in ("new", "old"):
            say(f"{cluster} alone: {baseline[cluster]:.0f} tokens/s")
            table.append(f"| {cluster} alone | | {baseline[cluster]:.0f} | | |")
        both = sum(baseline.values())
        for label, shares in itertools.product(options.sync, ("auto",) if options.quick else (None, "auto")):
            sync = SYNCS[label]
            with training(
                recipe(home, f"{sync['strategy']}-{shares}", ["new", "old"], sync, shares), result
            ) as run:
                wait(run, SETTLED + MEASURED)
                rate, rested = tokens_per_s(run), ""
                if shares:
                    changed = wait(run, 0)
                    set_cpu_quota(slow, 2 * options.share)
                    wait(run, SETTLED + MEASURED)
                    events = RunLog(run).events
                    last = events[(events["kind"] == "shares") & (events["step"] > changed)]["step"].max()
                    rested = f"{last - changed:.0f}"
                    set_cpu_quota(slow, options.share)
            table.append(f"| {label} | {shares or 'by ranks'} | {rate:.0f} | {rate / both:.2f} | {rested} |")
            say(table[-1])
    print("\n".join(table))


if __name__ == "__main__":
    main()
