"""Runs the checks of `doctor --gpu-test` one after the other."""

from __future__ import annotations

import os
import shutil
import tempfile
from collections import Counter
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from functools import partial
from pathlib import Path

from moe_fragment.launch.processes import stop_on_signals
from moe_fragment.selftest import training_checks
from moe_fragment.selftest.processes import WorkerError, Workers
from moe_fragment.selftest.render import redact
from moe_fragment.selftest.results import KERNELS, Devices, Report, Result

TRAINING_CHECKS: dict[str, Callable[..., Result]] = {
    "parity ZeRO-3 fp32": partial(training_checks.parity, deepspeed="zero3-fp32"),
    "parity ZeRO-1 bf16": partial(training_checks.parity, deepspeed="zero1-bf16"),
    "LoRA": partial(training_checks.finetune, quantization="none"),
    "QLoRA": partial(training_checks.finetune, quantization="int4"),
    "torch.compile": training_checks.compiled,
    "kill and rejoin": training_checks.rejoin,
    "speed": training_checks.speed,
}


def run_gpu_test(limit_s: float, progress: Callable[[str], None], *, expects_gpu: bool = False) -> Report:
    """Run all checks and return their results. On Ctrl-C, return the results so far. No process is left running.

    Args:
        limit_s: time after which a check counts as hung.
        progress: receives a message when a check starts or ends, and periodically in between.
        expects_gpu: whether it is a failure if DeepSpeed falls back to the CPU.
    """
    directory = Path(tempfile.mkdtemp(prefix="moe-fragment-gpu-test-"))
    runner = _Runner(directory, limit_s, progress)
    try:
        runner.run_all(expects_gpu)
    except KeyboardInterrupt:
        runner.report.interrupted = True
    finally:
        if runner.report.failed:
            runner.report.logs = redact(str(directory))
        else:
            shutil.rmtree(directory, ignore_errors=True)
    return runner.report


class _Runner:
    """Gives each check its own child processes, and collects the results in `report`."""

    def __init__(self, directory: Path, limit_s: float, progress: Callable[[str], None]) -> None:
        self.report = Report()
        self._directory, self._limit_s, self._progress = directory, limit_s, progress

    def run_all(self, expects_gpu: bool) -> None:
        self._record("devices", self._run("devices", partial(self._find_devices, expects_gpu=expects_gpu)))
        if self.report.devices is None:  # torch or DeepSpeed is unusable, so every check would fail alike
            return
        # The kernels share a process. After a crash, a new process continues with the next kernel.
        while self._remaining_kernels():
            if failure := self._run("kernels", self._check_kernels):
                self._record(self._remaining_kernels()[0], failure)
        for name, check in TRAINING_CHECKS.items():
            self._record(name, self._run(name, partial(check, devices=self.report.devices)))

    def _run(self, name: str, check: Callable[[Workers], Result | None]) -> Result | None:
        self._progress(f"checking {name}")
        directory = self._directory / f"{len(self.report.checks) + 1}-{name.replace(' ', '-')}"
        try:
            with stop_on_signals(), closing(Workers(directory, self._limit_s, self._progress)) as workers:
                return check(workers)
        except WorkerError as error:
            return Result("failed", str(error), log=error.log)
        except Exception as error:  # such as a full disk
            return Result("failed", f"{type(error).__name__}: {error}")

    def _record(self, name: str, result: Result | None) -> None:
        assert result is not None
        self.report.checks[name] = replace(result, message=redact(result.message), log=redact(result.log))
        total = 1 + len(KERNELS) + len(TRAINING_CHECKS)
        self._progress(f"[{len(self.report.checks)}/{total}] {name}: {result.status}")

    def _find_devices(self, workers: Workers, expects_gpu: bool) -> Result:
        workers.start("devices")
        workers.wait("torch and DeepSpeed to load")
        devices = self.report.devices = Devices(**workers.records("devices")[0])
        if devices.kind == "cpu" and expects_gpu and os.environ.get("DS_ACCELERATOR") != "cpu":
            return Result(
                "failed",
                "this host has a GPU, but torch cannot use it; check the driver, torch's build and "
                "CUDA_VISIBLE_DEVICES, or set DS_ACCELERATOR=cpu to test the CPU",
            )
        names = ", ".join(f"{count} x {name}" for name, count in Counter(devices.names).items())
        return Result("passed", f"{names}; {devices.libraries}")

    def _remaining_kernels(self) -> list[str]:
        return [name for name in KERNELS if name not in self.report.checks]

    def _check_kernels(self, workers: Workers) -> None:
        names = self._remaining_kernels()
        workers.start("kernels", *names)

        def has_result(index: int) -> bool:
            return index < len(workers.records("kernels"))

        for index, name in enumerate(names):
            workers.restart_clock()  # Triton compiles and tunes each kernel on its first call
            workers.wait(name, partial(has_result, index))
            self._record(name, Result(**workers.records("kernels")[index]))
