"""One run of the spot campaign: its recipe, and the invariants that are checked from outside while it trains."""

from __future__ import annotations

import contextlib
import json
import os
import random
import signal
import statistics
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

import yaml

from benchmarks.fault_tolerance.spot_platform import CampaignError, Platform
from moe_fragment.run_directory import MANIFEST, checkpoint_path, saved_steps
from moe_fragment.status import fleet_status
from tests.fleet.finetuning import finetune_recipe, save_base
from tests.fleet.spot import OBSERVER, RUN, start_command
from tests.patience import limits, scale_timeout
from tests.train.runs import recipe_for

CLUSTERS = ("ada", "bob", "cyd")
MODES: dict[str, dict[str, dict[str, Any]]] = {
    "dispatch": {},
    "replicas": {"experts": {"exchange": "replicas"}, "sync": {"strategy": "diloco", "every": 5}},
    "lora": {},
    "shortcut": {
        "experts": {"dispatch_quantization": "int8", "overlap_forward_backward": True},
        "sync": {"codec": "int8", "requantize": True, "overlap_grad_reduce": True},
    },
}
"""The recipe sections of each mode. LoRA dispatches tokens, and its default targets include the routed experts."""
CHECKPOINT_EVERY = 10
_IDLE_S = 0.25
_STARTUP_IDLE_S = 0.5
"""The idle time per step while a machine starts or leaves. It grows with the load, so that this takes few steps."""
_POLL_S = 0.2
_STATUS_S = 2.0
_PATIENCE_S = 120.0
"""The longest wait without a new step. It is shorter than the join timeout, which therefore cannot hide a hang."""


def write_recipe(home: Path, mode: str, steps: int, storage: str, coordinator: str) -> Path:
    """Write the recipe of three one-rank clusters on Kubernetes, each with a third of the experts."""
    sections = {
        **MODES[mode],
        "placement": {"policy": "even", "table": None},
        "fabric": limits(heartbeat=10, exchange=30, quorum=60, join=900),
    }
    settings: dict[str, Any] = {
        "name": RUN,
        "sizes": (1,) * len(CLUSTERS),
        "sections": sections,
        "steps": steps,
        "global_batch_size": 6,
        "shares": None,
        "eval_every": 0,
        "checkpoint_every": CHECKPOINT_EVERY,
        "remote_storage": storage,
    }
    if mode == "lora":
        with mock.patch.dict(os.environ):  # the imports set variables that would rule out warm starts
            recipe = finetune_recipe(home, save_base(home / "base"), **settings)
    elif mode == "shortcut":
        recipe = recipe_for(home, model="shortcut", gradient_accumulation_steps=2, **settings)
    else:
        recipe = recipe_for(home, model="qwen3", **settings)
    recipe["topology"]["coordinator"] = coordinator
    for cluster in recipe["topology"]["clusters"]:
        cluster.update(start={"kubernetes": {}}, grace_period=f"{scale_timeout(60):.0f} s")
    path = home / "recipe.yaml"
    path.write_text(yaml.safe_dump(recipe))
    return path


class SpotRun:
    """Drives a run whose folder in the bucket is `address`. Violations raise `CampaignError`.

    `steps` is the run's length, or None if that depends on the faults, as in a run by epochs.
    """

    def __init__(self, home: Path, platform: Platform, address: str, steps: int | None, seed: str) -> None:
        self._home = home
        self._address = address
        self._checked_at_s = 0.0
        self._run_ids: set[str] = set()
        self.platform = platform
        self.steps = steps
        self.rng = random.Random(seed)
        self.safe_step = 0
        """The checkpoint that `status` last reported for the bucket."""
        self.faults: list[str] = []
        self.outages: list[dict[str, int]] = []

    @property
    def step(self) -> int:
        """The latest step of a running machine."""
        return max((machine.step for machine in self.platform.running.values()), default=0)

    def idle_s(self, *, is_steady: bool) -> float:
        """Return the idle time per step. The fleet is steady unless a machine is starting or leaving."""
        return _IDLE_S if is_steady else scale_timeout(_STARTUP_IDLE_S)

    def wait(self, what: str, is_ready: Callable[[], object]) -> None:
        """Run the platform and check the invariants until `is_ready()`."""
        step = self.step
        progress_at_s = time.monotonic()
        while True:
            steps = [machine.step for machine in self.platform.running.values()]
            is_leaving = any(machine.is_reclaimed for machine in self.platform.running.values())
            is_steady = all(steps) and not is_leaving
            self.platform.set_pace(self.idle_s(is_steady=is_steady))
            self.platform.poll()
            if is_ready():
                return
            if time.monotonic() - self._checked_at_s > _STATUS_S:
                self.check()
            if max(steps, default=0) != step:
                step = max(steps, default=0)
                progress_at_s = time.monotonic()
            has_ended = len(self.platform.succeeded) == len(self.platform.clusters)
            if has_ended or time.monotonic() - progress_at_s > scale_timeout(_PATIENCE_S):
                raise CampaignError(f"waited in vain for {what}, at step {step}")
            time.sleep(_POLL_S)

    def train_to(self, step: int) -> None:
        """Wait until a machine has trained `step`."""
        self.wait(f"step {step}", lambda: self.step >= step)

    def recover(self) -> None:
        """Replace all missing machines, and wait until each has trained a step."""
        self.platform.unavailable.clear()
        machines = self.platform.running.values()
        self.wait(
            "all clusters to train",
            lambda: (
                sum(machine.step > 0 and not machine.is_reclaimed for machine in machines)
                == len(self.platform.clusters)
            ),
        )

    def reclaim(self, *clusters: str) -> None:
        """Preempt or kill each of `clusters` at once, and wait until their machines are gone."""
        time.sleep(self.rng.uniform(0.0, _IDLE_S))
        for cluster in clusters:
            number = self.rng.choice((signal.SIGTERM, signal.SIGKILL))
            self.platform.reclaim(cluster, number)
            self.faults.append(number.name)
        self.wait("reclaimed machines to exit", lambda: self.platform.running.keys().isdisjoint(clusters))

    def check(self) -> None:
        """Check that the bucket's checkpoint has not fallen, and that all checkpoints belong to one run."""
        try:
            checkpoint = fleet_status(self._address)["checkpoint"]
        except ValueError as error:
            if self.safe_step:
                raise CampaignError(f"status fails after step {self.safe_step} was safe: {error}") from error
            checkpoint = None
        step = checkpoint["step"] if checkpoint else 0
        if step < self.safe_step:
            raise CampaignError(f"the checkpoint in status fell from step {self.safe_step} to {step}")
        if step > self.safe_step:
            self.platform.note(f"status reports step {step}")
        self.safe_step = step
        for machine in self.platform.machines:
            for saved in filter(None, saved_steps(machine.directory)):
                with contextlib.suppress(FileNotFoundError):  # retention has deleted it
                    manifest = json.loads((checkpoint_path(machine.directory, saved) / MANIFEST).read_text())
                    self._run_ids.add(manifest.get("identity", {"run": ""})["run"])
        if len(self._run_ids) > 1:
            raise CampaignError(f"the checkpoints have several run ids: {sorted(self._run_ids)}")
        self._checked_at_s = time.monotonic()

    def check_export(self) -> None:
        """Check that `export` and `status` name the same step. No machine may be running."""
        out = self._home / f"export-{len([*self._home.glob('export-*')])}"
        export = start_command(
            self._home, "export", self._address, "--out", out, "--json", preload=[OBSERVER]
        )
        if export.wait():
            raise CampaignError(f"the export failed:\n{export.output}")
        self.check()
        if export.json["step"] != self.safe_step:
            raise CampaignError(
                f"status reports step {self.safe_step}, but export wrote {export.json['step']}"
            )

    def resume(self, during_startup: Callable[[], None] = lambda: None) -> None:
        """End a total outage, and check that `status`, `export` and the resumed clusters name the same step."""
        self.check_export()
        expected = self.safe_step
        machines = self.platform.machines
        first_new = len(machines)
        newest = {machine.directory.name: machine for machine in machines}
        trained = max(machine.step for machine in newest.values())
        self.platform.unavailable.clear()
        # A machine that is lost during its last upload does not resume a run that others have finished.
        if (self.steps is None or expected < self.steps) and not self.platform.succeeded:
            during_startup()

            def resumes() -> list[dict[str, Any]]:
                return [event for machine in machines[first_new:] for event in machine.events("resumed")]

            self.wait("the resume", resumes)
            resumed = min(resumes(), key=lambda event: event["time"])["step"]
            if resumed != expected:
                raise CampaignError(
                    f"status and export name step {expected}, but the run resumed at {resumed}"
                )
        self.outages.append({"trained": trained, "resumed": expected})

    def finish(self) -> None:
        """Check that every cluster's `join` succeeds, and that the final step exports."""
        self.platform.unavailable.clear()
        self.wait(
            "all clusters to succeed", lambda: len(self.platform.succeeded) == len(self.platform.clusters)
        )
        self.check_export()
        steps = self.steps or max(
            machine.step for machine in self.platform.machines if machine.exit_code == 0
        )
        if self.safe_step != steps:
            raise CampaignError(f"the export is of step {self.safe_step}, not {steps}")
        if not any(self._run_ids):
            raise CampaignError("no checkpoint has a run id")

    def upload_steps(self) -> float:
        """Return the median number of steps that a machine trained between a checkpoint's step and its upload."""
        counts = []
        for machine in self.platform.machines:
            times = {row["step"]: row["time"] for row in machine.rows("metrics")}
            for upload in machine.events("uploaded"):
                if upload["step"] in times:
                    saved_at = times[upload["step"]]
                    counts.append(sum(saved_at < at < upload["time"] for at in times.values()))
        return statistics.median(counts or [0])
