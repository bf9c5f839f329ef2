"""The program that srun starts on each node. Arguments: `CLUSTER_JSON CLUSTER_DIRECTORY LAUNCHER_ARGS`.

It runs the deepspeed launcher on the GPUs that Slurm allocated on this node. On preemption it keeps the ranks alive and
notifies `moe-fragment join`, which makes the cluster save a checkpoint and leave the fleet (see `job_step`).
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from moe_fragment.launch.exit_record import ExitRecord, report_error
from moe_fragment.launch.hosts import node_launcher_command
from moe_fragment.launch.job_step import ABORTED, PREEMPTED, JobStepState
from moe_fragment.launch.processes import Launcher, environment, termination_signals_blocked
from moe_fragment.launch.restart_policy import BAD_INPUT
from moe_fragment.schema import ConfigError
from moe_fragment.topology import Cluster


def run_ranks(cluster: Cluster, state: JobStepState, arguments: Sequence[str]) -> int:
    """Run this node's ranks and return their launcher's exit code."""

    def on_sigterm(*_: object) -> None:
        if state.read() == ABORTED:
            sys.exit(1)
        state.write(PREEMPTED)

    signal.signal(signal.SIGTERM, on_sigterm)
    command = node_launcher_command(cluster, int(os.environ["SLURM_NODEID"]))
    with termination_signals_blocked():
        # `environment` makes the ranks watch this process, because the PID of `join` means nothing on other nodes.
        process = subprocess.Popen([*command, *arguments], env=environment(), start_new_session=True)
    try:
        return process.wait()
    finally:
        Launcher(cluster.name, 0, process, Path(os.devnull), 0).kill()


def main(arguments: Sequence[str]) -> int:
    """Run the training ranks on this Slurm node and return the exit code.

    `arguments` holds the cluster's settings as JSON, the cluster's directory, and then the DeepSpeed launcher's
    arguments.
    """
    cluster, directory, *launcher_arguments = arguments
    state = JobStepState(Path(directory))
    code = 1
    try:
        code = run_ranks(Cluster.read(json.loads(cluster)), state, launcher_arguments)
    except ConfigError as error:
        report_error(ExitRecord(str(error)))
        code = BAD_INPUT
    finally:
        if code:
            state.write(ABORTED)
    return code


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
