"""Query this host's GPUs with `nvidia-smi`, without importing torch."""

from __future__ import annotations

import os
import shutil
import subprocess
from dataclasses import dataclass

from moe_fragment.units import parse_size

VISIBLE = "CUDA_VISIBLE_DEVICES"
_FIELDS = ("index", "uuid", "name", "driver_version", "memory.total", "memory.used")


@dataclass(frozen=True, kw_only=True)
class Gpu:
    """One GPU as reported by `nvidia-smi`."""

    index: str
    uuid: str
    name: str
    memory_bytes: int
    used_bytes: int
    """GPU memory in use by all processes."""


@dataclass(frozen=True, kw_only=True)
class Gpus:
    """The NVIDIA driver version and all GPUs of this host."""

    has_nvidia_smi: bool = False
    error: str = ""
    """Why `nvidia-smi` failed; empty if it succeeded."""
    driver: str = ""
    devices: tuple[Gpu, ...] = ()

    @property
    def uses_mig(self) -> bool:
        """Whether `CUDA_VISIBLE_DEVICES` selects Multi-Instance GPU (MIG) partitions.

        Such partitions do not appear in `self.devices`, which lists only whole GPUs.
        """
        return "MIG-" in os.environ.get(VISIBLE, "")

    @property
    def visible(self) -> tuple[Gpu, ...]:
        """The GPUs in `CUDA_VISIBLE_DEVICES`. As in CUDA, the list ends at the first invalid entry."""
        named = os.environ.get(VISIBLE)
        if named is None:
            return self.devices
        visible: list[Gpu] = []
        for entry in map(str.strip, named.split(",")):
            match = [
                gpu for gpu in self.devices if entry == gpu.index or (entry and gpu.uuid.startswith(entry))
            ]
            if not match:
                break
            visible.append(match[0])
        return tuple(visible)


def find_gpus(limit_s: float) -> Gpus:
    """Run `nvidia-smi` and parse its output. This can take seconds if the driver is not in persistence mode."""
    program = shutil.which("nvidia-smi")
    if program is None:
        return Gpus()
    command = [program, f"--query-gpu={','.join(_FIELDS)}", "--format=csv,noheader,nounits"]
    try:
        result = subprocess.run(command, capture_output=True, text=True, timeout=limit_s, errors="replace")
    except subprocess.TimeoutExpired:
        return Gpus(has_nvidia_smi=True, error="it does not answer")
    except OSError as error:
        return Gpus(has_nvidia_smi=True, error=error.strerror or str(error))
    lines = (result.stdout.strip() or result.stderr.strip()).splitlines()
    if result.returncode:
        return Gpus(
            has_nvidia_smi=True, error=lines[0] if lines else f"it ended with code {result.returncode}"
        )
    rows = [[entry.strip() for entry in line.split(",")] for line in result.stdout.splitlines()]
    rows = [row for row in rows if len(row) == len(_FIELDS)]  # skips "No devices were found"
    return Gpus(
        has_nvidia_smi=True,
        driver=rows[0][3] if rows else "",
        devices=tuple(
            Gpu(
                index=index, uuid=uuid, name=name, memory_bytes=_mebibytes(total), used_bytes=_mebibytes(used)
            )
            for index, uuid, name, _, total, used in rows
        ),
    )


def _mebibytes(text: str) -> int:
    """Convert MiB to bytes. Return 0 for `[N/A]`, which the driver reports for unified memory."""
    return parse_size(f"{text} MiB") if text.isdigit() else 0
