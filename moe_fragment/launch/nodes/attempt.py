"""Run a cluster's ranks once, on all nodes. Arguments: `DIRECTORY NODES HOST TIMEOUT_S LAUNCHER_COMMAND...`.

`join` starts this program on node 0 and supervises it as it does srun. The program waits for the other nodes (see
`worker`), orders them to start their ranks, and runs its own. It exits when all ranks have ended, or any has failed. A
node's preemption reaches `join` through `job_step`, as under Slurm.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

import psutil

from moe_fragment.coordination.network import address_in
from moe_fragment.doctor.machine import is_local_address, resolve
from moe_fragment.launch.exit_record import ExitRecord, report_error
from moe_fragment.launch.hosts import node_launcher_command, with_master
from moe_fragment.launch.job_step import PREEMPTED, JobStepState
from moe_fragment.launch.nodes.identity import find_node
from moe_fragment.launch.nodes.state import POLL_S, Order, StateFile, WorkerStatus
from moe_fragment.launch.preflight import LaunchError
from moe_fragment.launch.processes import free_port
from moe_fragment.launch.restart_policy import BAD_INPUT
from moe_fragment.topology import Cluster

_ROOT_CAUSE_WAIT_S = 3.0
"""After a failure, the other nodes get this long to report theirs. Invalid input on one node makes all nodes fail."""


def attempt_command(cluster: Cluster, directory: Path, timeout_s: float) -> list[str]:
    """Return the command that runs this program. The caller appends the program that the ranks run."""
    node = find_node(cluster)
    host = address_in(cluster, "inner_network") or node.first_host
    return [
        *(sys.executable, "-u", "-m", "moe_fragment.launch.nodes.attempt", str(directory.absolute())),
        *(str(node.count), host, str(timeout_s), *node_launcher_command(cluster, 0)),
    ]


class Attempt:
    """One start of the ranks on all `nodes` of the cluster whose run directory is `directory`."""

    def __init__(self, directory: Path, nodes: int) -> None:
        self._directory = directory
        self._parent = os.getppid()
        self._order = Order(attempt=secrets.token_hex(8))
        self._file = StateFile(directory, 0, Order)
        self._workers = {rank: StateFile(directory, rank, WorkerStatus) for rank in range(1, nodes)}

    def run(self, host: str, timeout_s: float, command: Sequence[str]) -> int:
        """Run the ranks and return their exit code. `host` names this node, and `command` is its launcher.

        Raises:
            LaunchError: a node did not appear within `timeout_s`, or was lost.
        """
        self._gather(host, timeout_s)
        order = self._order
        process = subprocess.Popen(with_master(command, order.master_address, order.master_port))
        try:
            return self._wait(process)
        finally:
            for child in psutil.Process().children(recursive=True):
                with contextlib.suppress(psutil.NoSuchProcess):
                    child.kill()
            process.wait()

    def _poll(self) -> dict[int, WorkerStatus]:
        """Send a heartbeat, wait, and return the status of each live worker by its rank."""
        if os.getppid() != self._parent:
            raise LaunchError("`moe-fragment join` has died, so the ranks of this node exit")
        self._file.write(self._order)
        time.sleep(POLL_S)
        return {
            rank: status
            for rank, file in self._workers.items()
            if (status := file.read()) is not None and file.is_alive
        }

    def _gather(self, host: str, timeout_s: float) -> None:
        """Wait until all workers are alive and `host` resolves to this node, then complete the order."""
        deadline_s = time.monotonic() + timeout_s
        while True:
            address = _own_address(host)
            alive = self._poll()
            missing = [str(rank) for rank in self._workers if rank not in alive]
            if address and not missing:
                break
            if time.monotonic() < deadline_s:
                continue
            if not address:
                raise LaunchError(
                    f"{host} does not resolve to an address of node 0; check the cluster's DNS, or set "
                    "inner_network in the topology"
                )
            raise LaunchError(
                f"node {', '.join(missing)} did not appear within fabric.join_timeout; check that all nodes "
                f"have started, and that they share the file system of {self._directory}"
            )
        self._order.sessions = [alive[rank].session for rank in self._workers]
        self._order.master_address = address
        self._order.master_port = free_port()

    def _wait(self, process: subprocess.Popen[bytes]) -> int:
        """Wait until the ranks of all nodes have ended or those of one have failed, and return the exit code."""
        codes: dict[int, int] = {}
        failed_at_s: float | None = None
        while len(codes) <= len(self._workers):
            self._collect(self._poll(), codes)
            if (code := process.poll()) is not None:
                codes[0] = code
            if any(codes.values()):
                failed_at_s = failed_at_s or time.monotonic()
                if time.monotonic() - failed_at_s > _ROOT_CAUSE_WAIT_S:
                    break
        return BAD_INPUT if BAD_INPUT in codes.values() else next(filter(None, codes.values()), 0)

    def _collect(self, alive: Mapping[int, WorkerStatus], codes: dict[int, int]) -> None:
        """Add the exit codes that workers have reported to `codes`, and pass on their preemptions."""
        for rank, session in zip(self._workers, self._order.sessions, strict=True):
            status = alive.get(rank)
            if status is not None and status.is_preempted:
                JobStepState(self._directory).write(PREEMPTED)
            if rank in codes:
                continue
            if status is None or status.session != session:
                raise LaunchError(f"node {rank} {'stopped responding' if status is None else 'was replaced'}")
            if status.attempt == self._order.attempt and status.exit_code is not None:
                codes[rank] = status.exit_code
                if status.exit_code:
                    report_error(ExitRecord(f"node {rank}: {status.cause}", status.exit_kind))


def _own_address(host: str) -> str:
    """Return the address of `host` if it belongs to this node, or else "". DNS may still name a replaced pod."""
    with contextlib.suppress(OSError):
        if is_local_address(address := resolve(host)):
            return address
    return ""


def main(arguments: Sequence[str]) -> int:
    """Run the attempt that the command-line arguments describe, and return the exit code."""
    directory, nodes, host, timeout_s, *command = arguments
    try:
        return Attempt(Path(directory), int(nodes)).run(host, float(timeout_s), command)
    except LaunchError as error:
        report_error(ExitRecord(str(error)))
        return 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
