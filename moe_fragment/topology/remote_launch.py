"""Settings for starting a remote cluster over ssh or through Slurm."""

from __future__ import annotations

import re
from typing import Annotated

from pydantic import AfterValidator, Field

from moe_fragment.schema import Count
from moe_fragment.topology.host import HostName
from moe_fragment.topology.quantities import UnitSection, duration_as


def _check_option(option: str) -> str:
    if not re.fullmatch(r"--[a-z][a-z-]*(=.*)?", option) or not option.isprintable():
        raise ValueError(f"expected a long option of sbatch such as --partition=gpu, got {option!r}")
    return option


class Slurm(UnitSection):
    """The Slurm allocation to request for a cluster."""

    nodes: Count = 1
    """Number of nodes. The cluster's processes are divided evenly among them."""
    time_s: Annotated[float | None, duration_as("time")] = None
    """Time limit of a job, after which a new job resumes training. Defaults to the scheduler's limit."""
    options: tuple[Annotated[str, AfterValidator(_check_option)], ...] = ()
    """Additional sbatch options, such as ``[--partition=gpu, --mem=500G]``. They replace the default resources."""


class Start(UnitSection):
    """The host, working directory and Python environment in which ``launch`` starts a remote cluster."""

    ssh: HostName | None = None
    """Host to connect to over ssh. Defaults to the cluster's first host, or to this machine for Slurm."""
    directory: str = ""
    """Remote working directory, against which relative paths are resolved. Defaults to the home directory."""
    python: str = Field(default="python3", min_length=1)
    """Remote Python interpreter that has moe_fragment installed."""
    setup: str = ""
    """Shell commands to run before starting Python, such as ``module load cuda``."""
    slurm: Slurm | None = None
    """Submit the cluster as a Slurm job with these settings; None starts it directly over ssh."""
