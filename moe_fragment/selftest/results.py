"""The results of `doctor --gpu-test`, as plain data."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from typing import Any, Literal

KERNELS = (
    "grouped_mm",
    "batched_mm",
    "triton",
    "sonicmoe",
    "selected matmul",
    "quantized experts",
    "attention",
    "convolution",
    "gated delta rule",
    "Kimi delta rule",
    "Mamba-2",
    "chunked loss",
    "AdamW",
    "optimizers on replicas",
    "codecs",
    "token packing",
    "outer step",
)
"""The names of the checks that compare one operation on the device with a plain version on the CPU."""
RECORDS = "records.jsonl"
"""The file to which a child process appends its measurements."""


@dataclass(frozen=True)
class Result:
    """The outcome of one check. A check is skipped only if this host lacks an optional feature."""

    status: Literal["passed", "failed", "skipped"]
    message: str
    figures: dict[str, float] = field(default_factory=dict)
    """The measurements of a passed check, by name."""
    log: str = ""
    """The end of the output of a process that crashed or hung."""


@dataclass(frozen=True)
class Devices:
    """The devices on which DeepSpeed trains on this host."""

    kind: str
    """torch's device type, such as `cuda` (also for AMD GPUs), `xpu` or `cpu`."""
    names: list[str]
    """The model and memory size of each device."""
    bf16: bool
    libraries: str
    """The names and versions of the compute and communication libraries."""


@dataclass
class Report:
    """The results of all checks, by name."""

    devices: Devices | None = None
    checks: dict[str, Result] = field(default_factory=dict)
    interrupted: bool = False
    logs: str | None = None
    """The directory of the complete logs. It is kept only after a failure."""

    @property
    def failed(self) -> list[str]:
        """The names of the checks that failed."""
        return [name for name, result in self.checks.items() if result.status == "failed"]

    def as_json(self) -> dict[str, Any]:
        """Return the report as JSON data."""
        return {**asdict(self), "passed": not self.failed and not self.interrupted}


def check_errors(errors: Mapping[str, tuple[float, float]]) -> Result:
    """Pass if every (relative error, tolerance) pair is within its tolerance. An error of NaN fails."""

    def describe(name: str) -> str:
        return f"{name}: error {errors[name][0]:.1e}, tolerance {errors[name][1]:g}"

    if exceeded := [name for name, (error, tolerance) in errors.items() if not error <= tolerance]:
        return Result("failed", "; ".join(map(describe, exceeded)))
    figures = {name: error for name, (error, _) in errors.items()}
    if not any(figures.values()):
        return Result("passed", "identical results", figures)
    closest = max(errors, key=lambda name: figures[name] and figures[name] / errors[name][1])
    return Result("passed", describe(closest), figures)
