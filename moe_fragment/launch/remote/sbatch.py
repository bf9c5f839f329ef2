"""Submit a cluster's job script with default resources, and retry while Slurm is unavailable."""

from __future__ import annotations

import os
import re
import socket
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path

from moe_fragment.launch.startup_phases import write_log
from moe_fragment.schema import ConfigError
from moe_fragment.topology import Cluster

_PER_GPU_RANK, _PER_CPU_RANK = (4, 32), (1, 4)
"""Default CPUs and GiB of host memory. A GPU rank also needs cores for NCCL, the fabric and checkpoints."""
_FIRST_WAIT_S, _MAX_WAIT_S = 2.0, 60.0
_TRANSIENT = re.compile(
    r"timed out|unable to contact|temporarily|try again|standby mode|zero bytes|submissions disabled|MaxSubmit"
    r"|inactive or drain|connection (refused|reset)|(communication|message) \w+ failure",
    re.IGNORECASE,
)
"""Errors of an overloaded or restarting controller, of maintenance, and of a full queue."""


def default_resources(cluster: Cluster) -> list[str]:
    """Return the default sbatch options that request GPUs, CPUs and memory.

    A resource is omitted if the cluster's `start.slurm.options` already requests it.

    The most important option comes first, because `submit` drops the last option whenever Slurm rejects the job.
    """
    assert cluster.start is not None
    assert cluster.start.slurm is not None
    options, ranks = cluster.start.slurm.options, cluster.ranks_per_host
    has_gpus, is_exclusive = cluster.accelerator != "cpu", "--exclusive" in options
    cpus, memory_gib = _PER_GPU_RANK if has_gpus else _PER_CPU_RANK

    def is_set(*prefixes: str) -> bool:
        return any(option.startswith(prefixes) for option in options)

    resources = []
    if has_gpus and not is_set("--gres=", "--gpus", "--tres-per-task"):
        resources.append(f"--gres=gpu:{ranks}")
    if not is_exclusive and not is_set("--cpus-per-", "--mincpus", "--tres-per-task"):
        resources.append(f"--cpus-per-task={cpus * ranks}")
    if not is_set("--mem=", "--mem-per-"):  # an exclusive job gets all CPUs, but must ask for all memory
        resources.append("--mem=0" if is_exclusive else f"--mem={memory_gib * ranks}G")
    return resources


def submit(script: Path, resources: Sequence[str]) -> str:
    """Submit a job and return its ID. While Slurm is unavailable, retry without a time limit.

    `resources` are sbatch options such as `--mem`, which some sites forbid or cannot satisfy. Each time Slurm rejects
    the job, it is resubmitted without the last option in the list.

    Raises:
        ConfigError: Slurm is not installed, or rejects the job even without `resources`.
    """
    try:
        return _submit_with_retries(script.absolute(), resources)
    except FileNotFoundError as error:
        raise ConfigError(
            f"the Slurm command {error.filename} was not found on {socket.gethostname()}; in the topology, set the "
            "cluster's start.ssh to a Slurm login node"
        ) from None
    except KeyboardInterrupt:
        if jobs := _queued_jobs(script.absolute()):
            _run("scancel", *jobs)
        raise
    except ConfigError as error:
        if not resources:
            raise
        write_log(f"warning: {error}; trying without the default {resources[-1]} (see start.slurm.options)")
    return submit(script, resources[:-1])


def _submit_with_retries(script: Path, resources: Sequence[str]) -> str:
    wait_s, reason = _FIRST_WAIT_S, ""
    jobs: list[str] | None = []
    while not jobs:
        if jobs is not None:
            result = _run("sbatch", "--parsable", *resources, str(script))
            if not result.returncode:
                return result.stdout.partition(";")[0].strip()
            lines = [line.removeprefix("sbatch: error: ") for line in result.stderr.strip().splitlines()]
            reason = "; ".join(lines) or f"exit code {result.returncode}"
            if not _TRANSIENT.search(reason):
                raise ConfigError(f"sbatch refuses the job: {reason}")
        write_log(f"Slurm is unavailable ({reason}); retrying in {wait_s:g} s")
        time.sleep(wait_s)
        wait_s = min(2 * wait_s, _MAX_WAIT_S)
        jobs = _queued_jobs(script)  # the controller may have accepted a request that timed out
    return jobs[0]


def _queued_jobs(script: Path) -> list[str] | None:
    """Return the IDs of this user's pending and running jobs of `script`, or None if Slurm does not respond."""
    result = _run("squeue", f"--user={os.getuid()}", "--states=PD,CF,R", "--noheader", "--format=%i %o")
    if result.returncode and _TRANSIENT.search(result.stderr):
        return None
    rows = (line.partition(" ") for line in result.stdout.splitlines())
    return [job for job, _, command in rows if command == str(script)]


def _run(*command: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, capture_output=True, text=True, check=False)
