"""The program that srun starts on each node. It executes the deepspeed launcher with the node's rank."""

from __future__ import annotations

import os
import sys

from moe_fragment.launch.parent_watch import LAUNCH_PID
from moe_fragment.launch.processes import LAUNCHER

if __name__ == "__main__":
    # srun copies the first node's environment, whose process ids mean nothing here. Ranks watch this node's launcher
    # instead, and Slurm ends that launcher with the job.
    os.environ[LAUNCH_PID] = str(os.getpid())
    os.execv(sys.executable, [*LAUNCHER, f"--node_rank={os.environ['SLURM_NODEID']}", *sys.argv[1:]])
