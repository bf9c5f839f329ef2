"""A long run through a bucket should grow neither in memory nor in stored objects, apart from its logs."""

from __future__ import annotations

import contextlib
import time
from collections import Counter, defaultdict
from pathlib import Path
from statistics import median

import boto3
import psutil
import pytest

from moe_fragment.run_directory import saved_steps
from tests import seaweedfs
from tests.fleet.commands import processes_in
from tests.fleet.spot import Machine, SpotFleet
from tests.s3 import BUCKET

STEPS = 2000
ROWS = 16_842
"""16,000 training examples, in batches of 8."""
EARLY = range(400, 800)
"""Steps by which the allocators, the caches and the retained checkpoints have reached their size."""
LATE = range(1550, 1950)
SLACK = {"memory": 2e6, "threads": 4, "descriptors": 4, "checkpoints": 1, "objects": 8, "bytes": 1.5e6}
"""By how much the median of a figure may differ between two periods: a message or a checkpoint may be under way."""
WITHOUT_SLOW_CACHES = {"TORCH_FR_BUFFER_SIZE": "0", "MALLOC_ARENA_MAX": "1"}
"""Turns off two bounded caches that would fill throughout the run and hide a leak. torch's flight recorder keeps the
last 2,000 collectives, and glibc keeps a few hundred kB in the arena of each thread that has handled a message."""


def measure_bucket() -> Counter[tuple[str, str]]:
    figures = Counter[tuple[str, str]]()
    for page in boto3.client("s3").get_paginator("list_objects_v2").paginate(Bucket=BUCKET):
        for entry in page.get("Contents", ()):
            if "/logs/" not in entry["Key"]:
                figures["bucket", "objects"] += 1
                figures["bucket", "bytes"] += entry["Size"]
    return figures


def measure_machine(machine: Machine) -> Counter[tuple[str, str]]:
    """Sum the resources of `join`, the launcher, the rank and the uploader."""
    figures = Counter({(machine.cluster, "checkpoints"): len(saved_steps(machine.directory))})
    for process in processes_in(machine.home):
        with contextlib.suppress(psutil.NoSuchProcess):
            memory = process.memory_info()
            figures[machine.cluster, "memory"] += memory.rss - memory.shared  # without mapped files
            figures[machine.cluster, "threads"] += process.num_threads()
            figures[machine.cluster, "descriptors"] += process.num_fds()
    return figures


@pytest.mark.extended
@pytest.mark.timeout(3600)
@pytest.mark.skipif(bool(seaweedfs.MISSING), reason=seaweedfs.MISSING)
def test_memory_and_stored_objects_do_not_grow(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    samples: dict[tuple[str, str], list[tuple[int, int]]] = defaultdict(list)
    # The first evaluation falls between the two periods, and its checkpoint would be retained as the best one.
    saves = [
        "train.checkpoint_interval=null",
        "train.checkpoint_every=50",
        "train.keep_best_checkpoint=false",
    ]
    with (
        seaweedfs.seaweedfs(monkeypatch.setenv),
        SpotFleet(tmp_path, f"s3://{BUCKET}", examples=ROWS, overrides=saves) as fleet,
    ):
        machines = [fleet.join(cluster, **WITHOUT_SLOW_CACHES) for cluster in fleet.clusters]
        while all(machine.exit_code is None for machine in machines):
            step = machines[0].step
            for figure, value in sum(map(measure_machine, machines), measure_bucket()).items():
                samples[figure].append((step, value))
            time.sleep(3.0)
        for machine in machines:
            assert machine.wait() == 0, machine.output
            assert machine.step == STEPS
    growth = {}
    for (owner, kind), values in samples.items():
        early, late = (median(value for step, value in values if step in period) for period in (EARLY, LATE))
        print(f"{owner} {kind}: {early:,.0f} in steps {EARLY}, {late:,.0f} in steps {LATE}")
        if late - early > SLACK[kind]:
            growth[owner, kind] = late - early
    assert len(samples) == 10
    assert not growth
