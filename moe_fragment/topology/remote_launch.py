"""How `launch` starts a cluster that is not on its own machine: by ssh, or through a Slurm scheduler."""

from __future__ import annotations

import re
from typing import Annotated

from pydantic import AfterValidator, Field

from moe_fragment.schema import Count
from moe_fragment.topology.host import HostName
from moe_fragment.topology.quantities import Form, duration_as


def _check_option(option: str) -> str:
    if not re.fullmatch(r"--[a-z][a-z-]*(=.*)?", option) or not option.isprintable():
        raise ValueError(f"expected a long option of sbatch such as --partition=gpu, got {option!r}")
    return option


class Slurm(Form):
    """Machines that a scheduler gives a cluster, for as long as it trains."""

    nodes: Count = 1
    """How many; the cluster's processes are spread evenly over them."""
    time_s: Annotated[float | None, duration_as("time")] = None
    """Longest time of a job, after which another one goes on; None for the scheduler's."""
    options: tuple[Annotated[str, AfterValidator(_check_option)], ...] = ()
    """More options of sbatch, such as ``[--partition=gpu, --gres=gpu:8]``."""


class Start(Form):
    """Where a cluster is started, and what its machines call things."""

    ssh: HostName | None = None
    """Host that ``launch`` reaches by ssh; None for the cluster's first one, or for Slurm commands on this machine."""
    directory: str = ""
    """Where it works there, and relative paths of the recipe begin; empty for the home directory."""
    python: str = Field(default="python3", min_length=1)
    """Python there that has moe_fragment."""
    setup: str = ""
    """Shell commands before it, such as ``module load cuda``."""
    slurm: Slurm | None = None
    """Have a Slurm scheduler start it; None for ssh alone."""
