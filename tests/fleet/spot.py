"""The recipe that `init` writes for spot machines in several clouds, run with `join` on empty disks.

It fine-tunes a tiny model for one epoch, with LoRA, replicated experts, and local SGD every 10 steps. The clusters
share only a bucket. Every example starts with a unique marker, such as `<00042>`.

    with s3(monkeypatch.setenv), SpotFleet(tmp_path, f"s3://{BUCKET}") as fleet:
        aws, gcp = map(fleet.join, fleet.clusters)
        assert aws.wait() == 0, aws.output
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import sys
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Self
from unittest import mock

import psutil
import yaml
from safetensors.torch import load_file

from moe_fragment.commands.init import write_finetune
from moe_fragment.coordination import SECRET
from moe_fragment.launch.startup_phases import phase_of
from tests.fleet.commands import RUN_S, Command, processes_in, until
from tests.fleet.finetuning import save_base
from tests.fleet.ledger import (
    CONTROL_FILE,
    LEDGER_FILE,
    PARTS,
    Ledger,
    hash_values,
    read_records,
    split_parts,
    weights_of,
)
from tests.patience import scale_wait
from tests.warm import warm

RUN = "tune"
OBSERVER = "tests.fleet.spot_rank"
"""The module to preload for `Machine.control` and `SpotFleet.examples_in`."""
FLEET_SECRET = "the secret of a test fleet"
Weights = dict[str, str]
"""A hash of each part of the trainable weights."""
_REGIONS = ("aws:us-west-2", "gcp:us-central1", "azure:eastus", "lambda:us-east-1")
OVERLAPPED = (
    "sync.strategy=overlapped_local_sgd",
    "sync.every=1",
    "sync.codec=int4",
    "sync.error_feedback=1.0",
)
"""Overrides that keep an outer step in flight at all times."""
_SLOW_LINK = "sync={strategy: local_sgd, every: 10, codec: sign, error_feedback: 1.0}"
"""What the planner chooses for a real model on the slowest links. A tiny one has much smaller updates.

It replaces the whole section, because `init` chooses the strategy and its fields by the length of the run."""
_TAIL_BYTES = 1 << 14
"""More than two rows of the metrics log."""


def write_examples(path: Path, count: int, *, first: int = 0) -> None:
    """Write `count` conversations, each with its index from `first` on as a marker."""
    with path.open("w") as file:
        for index in range(first, first + count):
            turns = [
                {"role": "user", "content": f"<{index:05d}>"},
                {"role": "assistant", "content": f"It is {'odd' if index % 2 else 'even'}."},
            ]
            file.write(json.dumps({"messages": turns}) + "\n")


def start_command(home: Path, *words: object, preload: Sequence[str], **variables: str) -> Command:
    """Start a `moe-fragment` command in `home` with the fleet's secret, from a server that has imported `preload`."""
    environment = {**warm(*preload), SECRET: FLEET_SECRET, **variables}
    return Command(home, "moe-fragment", *words, cold=True, **environment)


class Machine:
    """One instance of a cluster. It works in the new directory `home`, which no other machine reads."""

    def __init__(
        self,
        home: Path,
        recipe: Path,
        cluster: str,
        overrides: Sequence[str],
        preload: Sequence[str],
        variables: Mapping[str, str],
    ) -> None:
        home.mkdir()
        self.home = home
        self.cluster = cluster
        self.directory = home / "runs" / RUN / cluster
        self.started_at = time.time()
        self.is_reclaimed = False
        """Whether the platform has preempted or killed this machine."""
        paths = (f"out={home / 'runs'}", f"data.cache_dir={home / 'cache'}")
        words = ("join", recipe, cluster, *paths, *overrides)
        self.join = start_command(home, *words, preload=preload, HOME=str(home), **variables)

    @property
    def exit_code(self) -> int | None:
        """The exit code of `join`, or None while it runs."""
        return self.join.process.poll()

    @property
    def output(self) -> str:
        """What `join` and its ranks have printed."""
        return self.join.output + self._launcher_log

    @property
    def phase(self) -> int:
        """The latest startup phase that the ranks have reached, or -1 before they are launched."""
        return phase_of(self._launcher_log) if self._launcher_log else -1

    @property
    def _launcher_log(self) -> str:
        log = self.directory / "launcher.log"
        return log.read_text(errors="replace") if log.exists() else ""

    @property
    def step(self) -> int:
        """The last step that this machine has trained, or 0."""
        rows = self.rows("metrics", tail_bytes=_TAIL_BYTES)
        return int(rows[-1]["step"]) if rows else 0

    @property
    def weights(self) -> Weights:
        """This machine's trainable weights when `OBSERVER` last saw them."""
        records = read_records(self.home)
        return {record["part"]: weights_of(record.get("after") or record["weights"]) for record in records}

    def rows(self, log: str, *, tail_bytes: int = sys.maxsize) -> list[dict[str, Any]]:
        """Return what this machine has added to a log, without the rows that it restored from the bucket."""
        rows = []
        with contextlib.suppress(FileNotFoundError), (self.directory / f"{log}.jsonl").open("rb") as file:
            file.seek(max(0, os.fstat(file.fileno()).st_size - tail_bytes))
            for line in file:
                with contextlib.suppress(ValueError):  # the line is being written, or its start is cut off
                    rows.append(json.loads(line))
        return [row for row in rows if "step" in row and row["time"] > self.started_at]

    def events(self, kind: str) -> list[dict[str, Any]]:
        """Return this machine's events of one kind."""
        return [event for event in self.rows("events") if event["kind"] == kind]

    def wait(self, within_s: float = RUN_S) -> int:
        """Wait for `join` to exit, and return its exit code."""
        return self.join.wait(within_s)

    def wait_for_step(self, step: int) -> None:
        """Wait until this machine has trained `step`."""
        until(lambda: self.exit_code is not None or self.step >= step, RUN_S, lambda: self.output)
        assert self.step >= step, self.output

    def control(self, **values: object) -> None:
        """Change how `OBSERVER` disturbs this machine's ranks."""
        path = self.home / CONTROL_FILE
        staged = path.with_suffix(".new")
        staged.write_text(json.dumps((json.loads(path.read_text()) if path.exists() else {}) | values))
        staged.replace(path)

    def preempt(self) -> None:
        """Give the machine its preemption notice."""
        self.join.process.send_signal(signal.SIGTERM)

    def print_stacks(self) -> None:
        """Make the ranks in which `OBSERVER` has seen a step print the stacks of their threads to `output`."""
        for process in processes_in(self.home):
            if (self.home / LEDGER_FILE.format(process.pid)).exists():
                with contextlib.suppress(psutil.NoSuchProcess):
                    process.send_signal(signal.SIGUSR1)

    def kill(self) -> None:
        """Kill all processes of the machine. They are suspended first, so that none reacts to another's death."""
        while processes := processes_in(self.home):
            for number in (signal.SIGSTOP, signal.SIGKILL):
                for process in processes:
                    with contextlib.suppress(psutil.NoSuchProcess):
                        process.send_signal(number)
        self.join.process.wait()


class SpotFleet:
    """Runs `init` in `home`, and starts machines for its recipe. Leaving the `with` block kills them.

    Args:
        bucket: the URL of a bucket on a server that the environment names, or a directory.
        clusters: how many clusters, at most four. Each has one rank.
        examples: the rows of the data file. The last 5 % are held out, and a step reads 8.
        overrides: recipe overrides for every machine.
        preload: modules that every process imports first, to observe or disturb the ranks.
    """

    def __init__(
        self,
        home: Path,
        bucket: str,
        *,
        clusters: int = 2,
        examples: int = 420,
        overrides: Sequence[str] = (),
        preload: Sequence[str] = (),
    ) -> None:
        self.home = home
        self.data = home / "examples.jsonl"
        self.recipe = home / RUN / "recipe.yaml"
        self.address = f"{bucket}/{RUN}"
        """The run's folder in the bucket, for `status` and `export`."""
        self.overrides = [_SLOW_LINK, "train.epochs=1", *overrides]
        self.machines: list[Machine] = []
        """All machines so far, oldest first."""
        self._preload = preload
        write_examples(self.data, examples)
        with mock.patch.dict(os.environ):  # the imports set variables that would rule out warm starts
            self.base = save_base(home / "base")
            options = [f"{region}:cpu:spot" for region in _REGIONS[:clusters]]
            write_finetune(home / RUN, str(self.base), str(self.data), clusters=options, bucket=bucket)
        self.clusters = [region.partition(":")[0] for region in _REGIONS[:clusters]]

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        if error_type is not None:
            for machine in self.machines:
                machine.print_stacks()
            time.sleep(scale_wait(1.0))
        for machine in self.machines:
            machine.kill()

    def command(self, home: Path, *words: object, **variables: str) -> Command:
        """Start a `moe-fragment` command in `home`, with the fleet's secret."""
        return start_command(home, *words, preload=self._preload, **variables)

    def join(self, cluster: str, *overrides: str, **variables: str) -> Machine:
        """Start `cluster` on a new machine with an empty disk, with more overrides and environment variables."""
        home = self.home / f"{len(self.machines):02d}-{cluster}"
        machine = Machine(home, self.recipe, cluster, [*self.overrides, *overrides], self._preload, variables)
        self.machines.append(machine)
        return machine

    def exported_weights(self) -> Weights:
        """Export the run's adapter from the bucket, and return its weights."""
        out = self.home / f"export-{len([*self.home.glob('export-*')])}"
        export = self.command(self.home, "export", self.address, "--adapter", "--out", out)
        assert export.wait() == 0, export.output
        parts = split_parts(load_file(out / "adapter_model.safetensors"))
        return {part: hash_values(tensors) for part, tensors in parts.items()}

    def examples_in(self, weights: Weights) -> Counter[int]:
        """Count how often each example was trained into `weights`.

        If trunk and experts differ, an example counts only if both have it, and then with the higher number.
        """
        homes = [machine.home for machine in self.machines]
        trunk, experts = (Ledger(homes, part).examples_in(weights[part]) for part in PARTS)
        return Counter({row: max(trunk[row], experts[row]) for row in trunk & experts})

    def miscounted_examples(self, weights: Weights, examples: int) -> dict[int, int]:
        """Return the count of each row that is not in `weights` exactly once, if the first `examples` should be.

        The rows that fill up the last planned batch from the next epoch are not returned, if their number is right.
        """
        counts = self.examples_in(weights)
        wrong = {row: counts[row] for row in {*range(examples), *counts} if counts[row] != (row < examples)}
        batch_size = yaml.safe_load(self.recipe.read_text())["train"]["global_batch_size"]
        is_filled = [*wrong.values()] == [2] * (-examples % batch_size) and all(
            row < examples for row in wrong
        )
        return {} if is_filled else wrong

    def edit_cluster(self, cluster: str, **fields: object) -> None:
        """Change a cluster in the topology file, as in `edit_cluster("gcp", processes=2)`."""
        path = self.recipe.with_name("topology.yaml")
        topology = yaml.safe_load(path.read_text())
        topology["clusters"][self.clusters.index(cluster)].update(fields)
        path.write_text(yaml.safe_dump(topology))
