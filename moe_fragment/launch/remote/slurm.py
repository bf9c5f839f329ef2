"""A cluster whose machines a Slurm scheduler gives: a job that runs `moe-fragment join`.

Slurm sends the job SIGTERM before its time is over, or when somebody else's job takes its place; then the cluster saves
and leaves, and another job, or the same one once it runs again, brings it back.
"""

from __future__ import annotations

import contextlib
import math
import os
import shlex
import socket
import subprocess
import sys
import time
from pathlib import Path

from moe_fragment.coordination.network import address_in, address_towards
from moe_fragment.launch.preflight import LaunchError
from moe_fragment.launch.processes import free_port, stop_on_signals, world_info
from moe_fragment.launch.remote.secret_file import secret_in_file
from moe_fragment.run_directory import is_merged
from moe_fragment.schema import ConfigError
from moe_fragment.settings.epochs import recorded_at_ns, total_steps
from moe_fragment.settings.recipe import Recipe
from moe_fragment.topology import Cluster
from moe_fragment.topology.remote_launch import Start

_LOOK_S = 2.0
_GRACE_S = 15.0
"""How much longer than its notice a job gets before it is cancelled."""
_TRIES = 3
"""How often a job is submitted again that Slurm could not start on its nodes, and holds for ever."""
_HELD = "HELD"
_LIVES = (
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
    recipe_path: Path, recipe: Recipe, cluster: str, coordinator: str | None, *, notice_s: float
) -> None:
    """Submit jobs, one after another, until the run is complete or this process is told to leave.

    Raises:
        ConfigError: Slurm refuses the job.
        LaunchError: a job ended badly.
        KeyboardInterrupt: a second signal came; the job is cancelled.
    """
    topology = recipe.fleet()
    own = topology.clusters[topology.index(cluster)]
    directory = recipe.run_directory / cluster
    script = directory / "job.sh"
    script.write_text(job_script(recipe_path, recipe, own, coordinator, notice_s=notice_s), encoding="utf-8")
    previous_record_ns = recorded_at_ns(directory)

    def is_complete() -> bool:
        # The data of any site may have changed, so only steps that one of these jobs has derived count.
        if recipe.train.epochs and recorded_at_ns(directory) == previous_record_ns:
            return False
        steps = total_steps(recipe, cluster)
        return steps > 0 and is_merged(directory, steps)

    held = 0
    with secret_in_file(directory), stop_on_signals() as interruption:
        while not is_complete():
            job = _ask(["sbatch", "--parsable", str(script)]).partition(";")[0].strip()
            sys.stderr.write(f"Slurm job {job} is to run cluster {cluster}\n")
            sys.stderr.flush()
            try:
                interruption.politely = lambda job=job: _send_away(job)
                while (state := _state(job)).partition(" ")[0] in _LIVES:
                    time.sleep(_LOOK_S)
                    asked_s = interruption.asked_at_s
                    if asked_s is not None and time.monotonic() - asked_s > notice_s + _GRACE_S:
                        raise LaunchError(f"Slurm job {job} did not end within its notice and is cancelled")
            finally:
                interruption.politely = None
                subprocess.run(["scancel", job], capture_output=True, check=False)
            if interruption.asked_at_s is not None:
                return
            held = held + 1 if state == _HELD else 0
            if 0 < held < _TRIES:
                sys.stderr.write(f"Slurm could not start job {job} on its nodes\n")
                continue
            if state == _HELD:
                raise LaunchError(
                    f"Slurm could not start {held} jobs on their nodes; slurmd.log there says why"
                )
            if not state.startswith(("COMPLETED", "TIMEOUT", "PREEMPTED", "NODE_FAIL")):
                raise LaunchError(f"Slurm job {job} ended ({state}); {directory}/slurm.log says why")
            if recipe.train.is_trial and state.startswith("COMPLETED"):
                return


def job_script(
    recipe_path: Path, recipe: Recipe, cluster: Cluster, coordinator: str | None, *, notice_s: float
) -> str:
    """What sbatch gets: options first, then the command of the cluster."""
    start = cluster.start or Start()
    assert start.slurm is not None
    directory = (recipe.run_directory / cluster.name).absolute()
    options: dict[str, object] = {
        "job-name": f"{recipe.name}-{cluster.name}",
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
        *("--notice", f"{notice_s:g} s", "--quiet"),
    ]
    return "\n".join(
        [
            "#!/bin/bash",
            *(f"#SBATCH --{name}={shlex.quote(str(value))}" for name, value in options.items()),
            *(f"#SBATCH {option}" for option in ("--requeue", *start.slurm.options)),
            *([start.setup] if start.setup.strip() else []),
            f"exec {shlex.join(command)}",
            "",
        ]
    )


def on_nodes(cluster: Cluster) -> list[str]:
    """What starts the ranks of a cluster on all nodes of the job that this process is in."""
    assert cluster.start is not None
    assert cluster.start.slurm is not None
    nodes = cluster.start.slurm.nodes
    world = {f"node{number}": range(cluster.ranks_per_host) for number in range(nodes)}
    return [
        *("srun", f"--nodes={nodes}", f"--ntasks={nodes}", "--ntasks-per-node=1", "--kill-on-bad-exit=1"),
        *(sys.executable, "-u", "-m", "moe_fragment.launch.remote.slurm_node", world_info(world)),
        *(f"--master_addr={_meeting_place(cluster)}", f"--master_port={free_port()}"),
    ]


def _meeting_place(cluster: Cluster) -> str:
    """Where the other nodes of this process's job reach this one, which is the first."""
    if address := address_in(cluster, "inner_network"):
        return address
    nodes, own = os.environ.get("SLURM_JOB_NODELIST", ""), socket.gethostname()
    told = subprocess.run(
        ["scontrol", "show", "node", "--oneliner", nodes], capture_output=True, text=True, check=False
    ).stdout
    others = [word.partition("=")[2] for word in told.split() if word.startswith("NodeAddr=")][1:]
    with contextlib.suppress(OSError):
        return address_towards(others[-1]) if others else own
    return own


def _ask(command: list[str]) -> str:
    try:
        asked = subprocess.run(command, capture_output=True, text=True, check=False)
    except FileNotFoundError:
        raise ConfigError(f"there is no Slurm on {socket.gethostname()}: no command {command[0]}") from None
    if asked.returncode:
        said = asked.stderr.strip().splitlines() or [f"code {asked.returncode}"]
        raise ConfigError(f"{command[0]} refuses the job: {said[0]}")
    return asked.stdout


def _state(job: str) -> str:
    """Of a job, and how it ended; `RUNNING` while the scheduler does not answer, `HELD` if it could not start it."""
    asked = subprocess.run(
        ["scontrol", "show", "job", "--oneliner", job], capture_output=True, text=True, check=False
    )
    if asked.returncode:
        return "UNKNOWN" if "Invalid job id" in asked.stderr else "RUNNING"
    facts = dict(fact.partition("=")[::2] for fact in asked.stdout.split())
    if facts.get("Reason", "").startswith("launch_failed"):
        return _HELD
    return f"{facts.get('JobState', 'RUNNING')} with code {facts.get('ExitCode', '?')}"


def _send_away(job: str) -> None:
    """Have the cluster leave; a job that has not begun is not to begin."""
    if _state(job).startswith("PENDING"):
        subprocess.run(["scancel", job], capture_output=True, check=False)
    else:
        subprocess.run(["scancel", "--batch", "--signal=TERM", job], capture_output=True, check=False)
