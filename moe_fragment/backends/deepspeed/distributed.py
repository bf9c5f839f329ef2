"""Accelerator selection and process group setup. DeepSpeed is imported on first use, because its import is slow."""

from __future__ import annotations

from datetime import timedelta
from typing import Any


def get_accelerator() -> Any:
    """Return DeepSpeed's accelerator object, which `DS_ACCELERATOR` selects if it is set."""
    from deepspeed import accelerator

    return accelerator.get_accelerator()


def init_distributed(backend: str, timeout: timedelta) -> None:
    """Initialize the default process group through DeepSpeed, without compiling any extension."""
    import deepspeed

    # On CPUs, DeepSpeed would first compile shared-memory collectives that only its inference engine uses.
    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False
    deepspeed.init_distributed(dist_backend=backend, auto_mpi_discovery=False, verbose=False, timeout=timeout)
