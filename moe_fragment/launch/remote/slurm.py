"""Run a cluster as a sequence of Slurm jobs, each of which runs `moe-fragment join`.

Slurm sends SIGTERM before a job reaches its time limit or is preempted. The cluster then checkpoints and leaves the
fleet, and rejoins in the requeued job or in a new one.
"""

from __future__ import annotations

import math
import os
import shlex
import subprocess
import sys
import time
from pathlib import Path

from moe_fragment.launch.completion import has_finished
from moe_fragment.launch.exit_record import ATTEMPT
from moe_fragment.launch.preflight import LaunchError
from moe_fragment.launch.processes import mark_not_training, stop_on_signals
from moe_fragment.launch.remote.sbatch import default_resources, submit
from moe_fragment.launch.remote.secret_file import secret_in_file
from moe_fragment.run_directory import read_change_stop, reset_script_state, write_change_stop
from moe_fragment.settings.epochs import recorded_at_ns
from moe_fragment.settings.fleet import FleetConfig
from moe_fragment.topology import Cluster
from moe_fragment.topology.remote_launch import Start

_POLL_S = 2.0
_GRACE_S = 15.0
"""Extra seconds that a job gets after its grace period before it is cancelled."""
_MAX_HELD_JOBS = 3
"""Give up after this many consecutive jobs that Slurm failed to launch and put on hold."""
_HELD = "HELD"
_ACTIVE_STATES = (
    "PENDING",
    "RUNNING",
    "CONFIGURING",
    "COMPLETING",
    "REQUEUED",
    "SUSPENDED",
    "STAGE_OUT",
    "SIGNALING",
)


def run_jobs(
    recipe_path: Path, config: FleetConfig, cluster: str, coordinator: str | None, *, notice_s: float
) -> None:
    """Submit jobs one after another until the run is complete or this process receives a termination signal.

    Raises:
        ConfigError: Slurm rejected the job.
        LaunchError: a job failed.
        KeyboardInterrupt: a second signal arrived, and the job was cancelled.
    """
    topology = config.fleet()
    spec = topology.clusters[topology.index(cluster)]
    directory = config.run_directory / cluster
    script = directory / "job.sh"
    script.write_text(job_script(recipe_path, config, spec, coordinator, notice_s=notice_s), encoding="utf-8")
    write_change_stop(directory, None)
    previous_record_ns = recorded_at_ns(directory)
    if config.script:
        reset_script_state(directory)

    def is_complete() -> bool:
        # The data of any site may have changed, so only steps that one of these jobs has derived count.
        if config.train.epochs and recorded_at_ns(directory) == previous_record_ns:
            return False
        return has_finished(config, cluster)

    held_jobs = 0
    with secret_in_file(directory), stop_on_signals() as shutdown:
        while not is_complete():
            mark_not_training(directory)
            job = submit(script, default_resources(spec))
            was_pending = True
            sys.stderr.write(f"submitted Slurm job {job} for cluster {cluster}\n")
            sys.stderr.flush()
            try:
                shutdown.graceful_stop = lambda job=job: _preempt_job(job)
                while (state := _state(job)).partition(" ")[0] in _ACTIVE_STATES:
                    requested_s = shutdown.requested_at_s
                    is_pending = state.startswith("PENDING")
                    if is_pending and requested_s is not None:
                        return
                    if is_pending and not was_pending:  # Slurm has requeued the job
                        mark_not_training(directory)
                    was_pending = is_pending
                    if requested_s is not None and time.monotonic() - requested_s > notice_s + _GRACE_S:
                        raise LaunchError(
                            f"Slurm job {job} was told to stop, did not exit within the cluster's grace_period, "
                            "and was cancelled. Raise grace_period in the topology if saving needs more time"
                        )
                    time.sleep(_POLL_S)
            finally:
                shutdown.graceful_stop = None
                subprocess.run(["scancel", job], capture_output=True, check=False)
            if shutdown.requested_at_s is not None:
                return
            held_jobs = held_jobs + 1 if state == _HELD else 0
            if 0 < held_jobs < _MAX_HELD_JOBS:
                sys.stderr.write(f"Slurm could not start job {job} on its nodes\n")
                continue
            if state == _HELD:
                raise LaunchError(
                    f"Slurm could not start {held_jobs} jobs in a row; see slurmd.log on the allocated nodes"
                )
            if not state.startswith(("COMPLETED", "TIMEOUT", "PREEMPTED", "NODE_FAIL")):
                raise LaunchError(
                    f"Slurm job {job} did not succeed (state: {state}); see {directory}/slurm.log"
                )
            is_last_job = config.train.is_diagnostic or read_change_stop(directory) is not None
            if is_last_job and state.startswith("COMPLETED"):
                return


def job_script(
    recipe_path: Path, config: FleetConfig, cluster: Cluster, coordinator: str | None, *, notice_s: float
) -> str:
    """Return the sbatch script that runs `moe-fragment join` for the cluster.

    `notice_s` is the time that the cluster gets to save a checkpoint and exit after SIGTERM.
    """
    start = cluster.start or Start()
    assert start.slurm is not None
    directory = (config.run_directory / cluster.name).absolute()
    options: dict[str, object] = {
        "job-name": f"{config.name}-{cluster.name}",
        "nodes": start.slurm.nodes,
        "ntasks-per-node": 1,
        "output": f"{directory}/slurm.log".replace("%", "%%"),  # sbatch expands patterns such as %j
        "open-mode": "append",
        "signal": f"B:TERM@{math.ceil(notice_s + _GRACE_S)}",
    }
    if start.slurm.time_s is not None:
        options["time"] = math.ceil(start.slurm.time_s / 60)
    command = [
        *(sys.executable, "-m", "moe_fragment.cli", "join", str(recipe_path.absolute()), cluster.name),
        *(("--coordinator", coordinator) if coordinator else ()),
        *("--grace-period", f"{notice_s:g} s", "--quiet"),
    ]
    return "\n".join(
        [
            "#!/bin/bash",
            *(f"#SBATCH --{name}={shlex.quote(str(value))}" for name, value in options.items()),
            *(f"#SBATCH {option}" for option in ("--requeue", *start.slurm.options)),
            *([start.setup] if start.setup.strip() else []),
            f"export {ATTEMPT}={shlex.quote(os.environ.get(ATTEMPT, ''))}",  # despite `--export=NONE`
            f"exec {shlex.join(command)}",
            "",
        ]
    )


def _state(job: str) -> str:
    """Return a Slurm job's state and exit code as text, such as `FAILED with code 1:0`.

    Return just `RUNNING` if Slurm does not respond, `UNKNOWN` if it does not know the job, and `HELD` if the job failed
    to launch.
    """
    result = subprocess.run(
        ["scontrol", "show", "job", "--oneliner", job], capture_output=True, text=True, check=False
    )
    if result.returncode:
        return "UNKNOWN" if "Invalid job id" in result.stderr else "RUNNING"
    fields = dict(field.partition("=")[::2] for field in result.stdout.split())
    if fields.get("Reason", "").startswith("launch_failed"):
        return _HELD
    return f"{fields.get('JobState', 'RUNNING')} with code {fields.get('ExitCode', '?')}"


def _preempt_job(job: str) -> None:
    """Signal a running job to checkpoint and exit, or cancel a pending one."""
    if _state(job).startswith("PENDING"):
        subprocess.run(["scancel", job], capture_output=True, check=False)
    else:
        subprocess.run(["scancel", "--batch", "--signal=TERM", job], capture_output=True, check=False)
