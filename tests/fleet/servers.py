"""Fixtures that run a private SSH server and Slurm scheduler on this machine."""

from __future__ import annotations

import contextlib
import os
import shlex
import shutil
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from tests.fleet.commands import until
from tests.warm import warm
from tests.warm.server import SETTLED

SSHD, SLURMD = "/usr/sbin/sshd", "/usr/sbin/slurmd"
NODES = {"node1": "10.99.0.1", "node2": "10.99.0.2"}
"""Addresses of the Slurm nodes in a private network namespace. Slurm does not accept 127.* addresses."""


def setup() -> str:
    """Return shell commands that give remote processes the same environment as local test processes."""
    settled = {name: value for name, value in os.environ.items() if name.startswith(SETTLED)}
    variables = {**settled, **warm(), "DS_ACCELERATOR": "cpu", "OMP_NUM_THREADS": "1"}
    return "; ".join(f"export {name}={shlex.quote(value)}" for name, value in variables.items())


class SshServer:
    """A local SSH server that stands in for any host name. `path` contains an `ssh` that connects to it."""

    def __init__(self, home: Path) -> None:
        home.mkdir()
        for key in ("host", "user"):
            subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", home / key], check=True)
        with socket.create_server(("127.0.0.1", 0)) as probe:
            port = probe.getsockname()[1]
        (home / "server").write_text(
            f"Port {port}\nListenAddress 127.0.0.1\nHostKey {home}/host\nAuthorizedKeysFile {home}/user.pub\n"
            f"PidFile none\nStrictModes no\nUsePAM no\nPasswordAuthentication no\nPermitRootLogin yes\n"
        )
        (home / "client").write_text(
            f"Host *\n HostName 127.0.0.1\n Port {port}\n IdentityFile {home}/user\n IdentitiesOnly yes\n"
            f" UserKnownHostsFile {home}/known\n StrictHostKeyChecking accept-new\n"
        )
        (home / "bin").mkdir()
        wrapper = home / "bin" / "ssh"
        wrapper.write_text(f'#!/bin/sh\nexec {shutil.which("ssh")} -F {home}/client "$@"\n')
        wrapper.chmod(0o755)
        if os.geteuid() == 0:
            Path("/run/sshd").mkdir(exist_ok=True)
        self.path = f"{home}/bin:{os.environ['PATH']}"
        with (home / "log").open("wb") as log:
            self.process = psutil.Popen([SSHD, "-D", "-e", "-f", home / "server"], stderr=log)
        until(lambda: "listening" in (home / "log").read_text(), 10.0, (home / "log").read_text)

    def hang_up(self) -> None:
        """Break all connections."""
        for connection in self.process.children():
            connection.kill()


@pytest.fixture(scope="module")
def ssh_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SshServer]:
    """Start one SSH server per test module."""
    if not os.access(SSHD, os.X_OK):
        pytest.skip("no ssh server on this machine (Debian's openssh-server has one)")
    server = SshServer(tmp_path_factory.mktemp("ssh") / "home")
    yield server
    server.hang_up()
    server.process.kill()
    server.process.wait()


@pytest.fixture
def slurm(
    tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> Iterator[tuple[str, ...]]:
    """Start Slurm with two local nodes, and yield the command prefix that gives access to it.

    The second node has its own PID namespace, so that it cannot see the first node's processes.
    """
    if not os.access(SLURMD, os.X_OK):
        pytest.skip("no Slurm on this machine (Debian's slurm-wlm)")
    if os.geteuid() != 0:
        pytest.skip("only root can give a scheduler a network of its own")
    isolated = ("unshare", "--pid", "--kill-child", "--mount-proc")
    if subprocess.run([*isolated, "true"], capture_output=True, check=False).returncode:
        pytest.skip("this machine does not allow PID namespaces")
    # Keep the path short: jobs create sockets in it, and socket paths are limited to 107 characters.
    home = tmp_path_factory.mktemp("s")
    network, host = f"moe-slurm-{os.getpid()}", socket.gethostname()
    for directory in ("state", "spool"):
        (home / directory).mkdir(parents=True)
    (home / "slurm.conf").write_text(
        f"ClusterName=test\nSlurmctldHost={host}({NODES['node1']})\nAuthType=auth/none\nCredType=cred/none\n"
        f"ProctrackType=proctrack/linuxproc\nTaskPlugin=task/none\nMpiDefault=none\nSlurmUser=root\n"
        f"StateSaveLocation={home}/state\nSlurmdSpoolDir={home}/spool/%n\nKillWait=5\nReturnToService=2\n"
        f"SlurmctldPidFile={home}/slurmctld.pid\nSlurmdPidFile={home}/%n.pid\n"
        f"SchedulerParameters=sched_min_interval=0,batch_sched_delay=0\n"
        + "".join(
            f"NodeName={node} NodeHostname={host} NodeAddr={address} Port={port} CPUs={os.cpu_count()}\n"
            for port, (node, address) in enumerate(NODES.items(), start=17001)
        )
        + "PartitionName=all Nodes=ALL Default=YES MaxTime=INFINITE State=UP\n"
    )
    monkeypatch.setenv("SLURM_CONF", str(home / "slurm.conf"))
    inside = (str(shutil.which("nsenter")), f"--net=/run/netns/{network}")
    servers: list[subprocess.Popen[bytes]] = []
    with contextlib.ExitStack() as stack:
        subprocess.run(["ip", "netns", "add", network], check=True)
        stack.callback(subprocess.run, ["ip", "netns", "delete", network], check=True)
        subprocess.run(["ip", "-n", network, "link", "set", "lo", "up"], check=True)
        for address in NODES.values():
            subprocess.run(["ip", "-n", network, "address", "add", f"{address}/32", "dev", "lo"], check=True)
        for server in (["slurmctld"], *([SLURMD, "-N", node] for node in NODES)):
            # The shell is process 1 of the namespace, and reaps orphans.
            prefix = (*isolated, "bash", "-c", '"$@"; exit', "init") if "node2" in server else ()
            with (home / f"{Path(server[0]).name}.log").open("ab") as log:
                servers.append(subprocess.Popen([*inside, *prefix, *server, "-D"], stdout=log, stderr=log))
            stack.callback(servers[-1].wait)
            stack.callback(servers[-1].kill if prefix else servers[-1].terminate)

        def idle() -> bool:
            asked = subprocess.run(
                [*inside, "sinfo", "--noheader", "--format=%T %D"], capture_output=True, check=False
            )
            return asked.stdout.split() == [b"idle", b"2"]

        until(lambda: idle() or servers[-1].poll() is not None, 60.0, (home / "slurmd.log").read_text)
        if servers[-1].poll() is not None:  # a container without control groups, for instance
            output = (home / "slurmd.log").read_text().strip().splitlines()
            pytest.skip(f"slurmd does not run on this machine: {output[-1] if output else 'it says nothing'}")
        yield inside
