"""Runs the sides of the GPU benchmark in as little time as their memory allows.

1. All processes start at once. One per row writes its inputs, while those of the sides import their libraries.
2. The sides that fit in memory together form a wave. They build their models and compile at the same time.
3. Once nothing else is running, they take turns for their timed steps. Each ends after its turn.
4. A side that has run out of memory beside others is repeated alone.
"""

from __future__ import annotations

import math
import re
import time
from collections.abc import Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path
from typing import Any

from benchmarks import fleet
from benchmarks.gpu import meter
from benchmarks.gpu.figures import compute_figures
from benchmarks.gpu.preparation import Job, UnsupportedError, find_machine, prepare_row
from benchmarks.gpu.report import DONE, FAILED, SKIPPED, Report
from benchmarks.gpu.rows import Machine, Settings, Side
from benchmarks.train import sides, workloads
from benchmarks.workers import WorkerError, Workers

_OUT_OF_MEMORY = re.compile(r"out ?of ?memory|ALLOC(ATION)?_FAILED", re.IGNORECASE)


class NoGpuError(RuntimeError):
    """This machine has no GPU that torch can use."""


def next_wave(jobs: Sequence[Job], memory_bytes: float) -> list[Job]:
    """Return the first job, and each further one that still fits in memory."""
    wave = [jobs[0]]
    for job in jobs[1:]:
        if job.needed_bytes + sum(each.needed_bytes for each in wave) <= memory_bytes:
            wave.append(job)
    return wave


class Schedule:
    """Runs sides, and adds their results to `report`. `close` ends all processes."""

    _machine: Machine

    def __init__(self, settings: Settings, report: Report) -> None:
        self._settings = settings
        self._report = report
        self._started_s = time.monotonic()
        self._processes = ExitStack()
        self._logs: dict[str, Path] = {}
        self._ranks: dict[Side, Workers] = {}
        self._preparations: list[tuple[Workers, list[Side]]] = []
        self._waiting: list[Job] = []

    def run(self, selected: Sequence[Side]) -> None:
        """Run these sides. Raise `NoGpuError` if they need a GPU and there is none."""
        runnable = [side for side in selected if not self._skip_if_unavailable(side)]
        if runnable:
            self._start_processes(runnable)
        while self._waiting or self._preparations:
            if self._waiting:
                self._run_wave(next_wave(self._waiting, self._machine.memory_bytes))
            else:
                self._finish_preparation()

    def close(self) -> None:
        """Kill all processes."""
        self._processes.close()

    def _skip_if_unavailable(self, side: Side) -> bool:
        reason = ""
        if package := sides.missing_package(side.name):
            reason = f"{package} is not installed"
        elif side.name == "peft-liger" and self._settings.is_tiny:
            reason = "Liger's kernels need a GPU"
        if reason:
            self._report.add(side, SKIPPED, reason=reason)
        return bool(reason)

    def _start_processes(self, runnable: Sequence[Side]) -> None:
        probe = self._start_workers("machine")
        probe.submit(find_machine, self._settings.is_tiny)
        for row in dict.fromkeys(side.row for side in runnable):
            self._preparations.append(
                (self._start_workers(row), [side for side in runnable if side.row == row])
            )
        for side in runnable:
            self._ranks[side] = self._start_workers(side.label, side.clusters)
        workloads.write_text(self._settings.inputs)
        with closing(probe):
            self._machine = probe.results(self._settings.timeout_s)[0]
        if self._machine is None:
            raise NoGpuError("torch finds no GPU on this machine; --tiny runs small models on its CPUs")
        self._say(self._machine.description)
        for workers, row_sides in self._preparations:
            workers.submit(prepare_row, row_sides, self._settings, self._machine)

    def _start_workers(self, name: str, count: int = 1) -> Workers:
        log = self._logs.setdefault(name, self._settings.runs / f"{len(self._logs)}.log")
        log.touch()
        workers = self._processes.enter_context(
            closing(Workers(count, on_cpu=self._settings.is_tiny, log=log))
        )
        workers.submit(meter.import_libraries)
        return workers

    def _finish_preparation(self) -> None:
        workers, row_sides = self._preparations.pop(0)
        row = row_sides[0].row
        try:
            with closing(workers):
                jobs = workers.results(self._settings.timeout_s)[0]
        except WorkerError as error:
            jobs = [error] * len(row_sides)
        self._say(f"{row}: inputs written")
        for side, job in zip(row_sides, jobs, strict=True):
            if isinstance(job, Job):
                self._waiting.append(job)
            elif isinstance(job, UnsupportedError):
                self._finish(side, SKIPPED, reason=str(job))
            else:
                self._finish(side, FAILED, log_name=row, reason=str(job))

    def _run_wave(self, wave: Sequence[Job]) -> None:
        self._say(f"starting {', '.join(job.side.label for job in wave)}")
        self._waiting = [job for job in self._waiting if job not in wave]
        deadline_s = time.monotonic() + self._settings.timeout_s
        for job in wave:
            self._start(job)
        is_shared = len(wave) > 1
        warm = []
        for job in wave:
            try:
                first_loss = self._ranks[job.side].results(deadline_s - time.monotonic())[0]
            except WorkerError as error:
                self._fail(job, str(error), is_shared=is_shared)
            else:
                warm.append((job, first_loss))
                self._say(f"{job.side.label}: warm")
        while self._preparations:
            self._finish_preparation()
        for job, first_loss in warm:
            self._take_turn(job, first_loss, is_shared=is_shared)

    def _start(self, job: Job) -> None:
        ranks = self._ranks[job.side]
        if job.side.is_peer:
            is_compiled = job.recipe.model.compile or not self._settings.is_tiny
            sides.start_peer(ranks, job.recipe, job.side.name, is_compiled=is_compiled)
        else:
            sides.start_trainer(ranks, job.recipe)
        ranks.submit(sides.warm_up)

    def _take_turn(self, job: Job, first_loss: float, *, is_shared: bool) -> None:
        ranks = self._ranks[job.side]
        timeout_s = self._settings.timeout_s
        try:
            timings = ranks.run(meter.time_steps, self._settings.steps, timeout_s=timeout_s)
        except WorkerError as error:
            self._fail(job, str(error), is_shared=is_shared)
            return
        try:
            profiles = ranks.run(meter.profile_step, timeout_s=timeout_s)
        except WorkerError as error:
            profiles = []
            timings[0].warnings.append(f"the profile failed: {error}")
        figures = compute_figures(job, timings, profiles, self._machine.peak_flops)
        # A compilation that runs out of memory only warns, and leaves its region eager.
        if problem := next(filter(_OUT_OF_MEMORY.search, figures["warnings"] if is_shared else ()), None):
            self._fail(job, problem, is_shared=True)
        elif not math.isfinite(figures["last_loss"]):
            self._fail(job, f"the loss is {figures['last_loss']}", is_shared=is_shared)
        else:
            self._finish(job.side, DONE, machine=self._machine.description, first_loss=first_loss, **figures)

    def _fail(self, job: Job, reason: str, *, is_shared: bool) -> None:
        self._finish(job.side, FAILED, reason=reason)
        if is_shared and _OUT_OF_MEMORY.search(reason):
            self._ranks[job.side] = self._start_workers(job.side.label, job.side.clusters)
            recipe = job.recipe.model_copy(update={"name": f"{job.recipe.name}-alone"})
            self._waiting.append(replace(job, recipe=recipe, needed_bytes=math.inf))

    def _finish(self, side: Side, status: str, *, log_name: str = "", **fields: Any) -> None:
        self._ranks.pop(side).close()
        log = self._logs[log_name or side.label].read_text(errors="replace")
        self._report.add(side, status, log=log, **fields)
        if status == DONE:
            self._say(f"{side.label}: {fields['measured']['tokens_per_s']:,.0f} tokens/s in the timed steps")
        else:
            self._say(f"{side.label}: {status}: {fields['reason'].strip().splitlines()[-1]}")

    def _say(self, text: str) -> None:
        fleet.say(f"[{time.monotonic() - self._started_s:4.0f} s] {text}")
