"""Fixtures that run a private SSH server and Slurm scheduler on this machine.

Every simulated host has its own PID and mount namespaces, so it sees neither the processes of other hosts nor, after
`separate_site`, the launcher's files. Without the privileges for that, ssh hosts share both with this machine.
"""

from __future__ import annotations

import contextlib
import functools
import os
import shlex
import shutil
import socket
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import psutil
import pytest

from moe_fragment.launch.processes import free_port
from tests.fleet.commands import until
from tests.train.runs import story
from tests.warm import warm
from tests.warm.server import SETTLED

SSHD, SLURMD = "/usr/sbin/sshd", "/usr/sbin/slurmd"
NODES = {"node1": "10.99.0.1", "node2": "10.99.0.2"}
"""Addresses of the Slurm nodes in a private network namespace. Slurm does not accept 127.* addresses."""
ISOLATED = ("unshare", "--pid", "--kill-child", "--mount-proc", "bash", "-c", '"$@"; exit', "init")
"""Command prefix for a simulated host. The shell is process 1 of the namespace, and reaps orphans."""


def setup() -> str:
    """Return shell commands that give remote processes the same environment as local test processes."""
    settled = {name: value for name, value in os.environ.items() if name.startswith(SETTLED)}
    variables = {**settled, **warm(), "DS_ACCELERATOR": "cpu", "OMP_NUM_THREADS": "1"}
    return "; ".join(f"export {name}={shlex.quote(value)}" for name, value in variables.items())


@functools.cache
def can_isolate() -> bool:
    """Return whether this process may create PID and mount namespaces."""
    return not subprocess.run([*ISOLATED, "true"], capture_output=True, check=False).returncode


def separate_site(hosts: Sequence[psutil.Process], home: Path) -> None:
    """Give these hosts a disk of their own at `home`. It holds only `there` and a copy of the training text."""
    if not can_isolate():
        return
    disk = Path(tempfile.mkdtemp(prefix="site-", dir=home.parent))
    (disk / "there").mkdir()
    (disk / "text.txt").write_text(story())
    for host in hosts:
        for source, target in ((home / "there", disk / "there"), (disk, home)):
            enter = ("nsenter", f"--target={host.children()[0].pid}", "--mount", "--pid")
            subprocess.run([*enter, "mount", "--no-mtab", "--rbind", source, target], check=True)


class SshServer:
    """Two local SSH hosts: one for names that end in `-2`, and one for all others. `path` has an `ssh` for them."""

    def __init__(self, home: Path) -> None:
        home.mkdir()
        for key in ("host", "user"):
            subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", home / key], check=True)
        ports = (free_port(), free_port())
        (home / "server").write_text(
            f"ListenAddress 127.0.0.1\nHostKey {home}/host\nAuthorizedKeysFile {home}/user.pub\n"
            f"PidFile none\nStrictModes no\nUsePAM no\nPasswordAuthentication no\nPermitRootLogin yes\n"
        )
        self._client = home / "client"
        self._client.write_text(
            f"Host *-2\n Port {ports[1]}\n"
            f"Host *\n HostName 127.0.0.1\n Port {ports[0]}\n IdentityFile {home}/user\n IdentitiesOnly yes\n"
            f" UserKnownHostsFile {home}/known\n StrictHostKeyChecking accept-new\n"
        )
        (home / "bin").mkdir()
        wrapper = home / "bin" / "ssh"
        wrapper.write_text(f'#!/bin/sh\nexec {shutil.which("ssh")} -F {home}/client "$@"\n')
        wrapper.chmod(0o755)
        if os.geteuid() == 0:
            Path("/run/sshd").mkdir(exist_ok=True)
        self.path = f"{home}/bin:{os.environ['PATH']}"
        command = [*(ISOLATED if can_isolate() else ()), SSHD, "-D", "-e", "-f", home / "server"]
        with (home / "log").open("ab") as log:
            self.hosts = [psutil.Popen([*command, "-p", str(port)], stderr=log) for port in ports]
        until(lambda: (home / "log").read_text().count("listening") == 2, 10.0, (home / "log").read_text)
        self._listeners = [[host, *host.children(recursive=True)][-1] for host in self.hosts]

    @contextlib.contextmanager
    def unreachable(self) -> Iterator[None]:
        """Break all connections, and refuse new ones inside the block."""
        reachable = self._client.read_text()
        self._client.write_text(f"Host *\n Port {free_port()}\n{reachable}")
        self.hang_up()
        try:
            yield
        finally:
            self._client.write_text(reachable)

    def hang_up(self) -> None:
        """Break all connections."""
        for listener in self._listeners:
            for connection in listener.children():
                connection.kill()


@pytest.fixture(scope="module")
def ssh_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SshServer]:
    """Start one SSH server per test module."""
    if not os.access(SSHD, os.X_OK):
        pytest.skip("no ssh server on this machine (Debian's openssh-server has one)")
    server = SshServer(tmp_path_factory.mktemp("ssh") / "home")
    yield server
    server.hang_up()
    for host in server.hosts:
        host.kill()
        host.wait()


@dataclass(frozen=True)
class SlurmServer:
    """A running Slurm cluster."""

    prefix: tuple[str, ...]
    """The command prefix that gives access to it."""
    hosts: Sequence[psutil.Process]

    def run(self, *command: object) -> str:
        """Run a Slurm command and return its output."""
        return subprocess.check_output([*self.prefix, *map(str, command)], text=True).strip()

    def occupy(self, *options: str) -> str:
        """Submit a job that only holds its resources, and return its ID."""
        return self.run("sbatch", "--parsable", "--output=/dev/null", *options, "--wrap=sleep infinity")

    def preempt(self) -> str:
        """Submit an urgent job that needs both nodes, and return its ID."""
        return self.occupy("--partition=urgent", "--nodes=2", "--exclusive")


@pytest.fixture
def slurm(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> Iterator[SlurmServer]:
    """Start Slurm with two nodes, each of which claims 16 CPUs, 100 GiB and 4 GPUs.

    A preempted job gets a warning in the default partition `all`. In `abrupt`, it is terminated and requeued at once.
    """
    if not os.access(SLURMD, os.X_OK):
        pytest.skip("no Slurm on this machine (Debian's slurm-wlm)")
    if os.geteuid() != 0:
        pytest.skip("only root can give a scheduler a network of its own")
    if not can_isolate():
        pytest.skip("this machine does not allow PID namespaces")
    # Keep the path short: jobs create sockets in it, and socket paths are limited to 107 characters.
    home = tmp_path_factory.mktemp("s")
    network, host = f"moe-slurm-{os.getpid()}-{home.name}", socket.gethostname()
    for directory in ("state", "spool"):
        (home / directory).mkdir(parents=True)
    for gpu in range(4):
        (home / f"gpu{gpu}").symlink_to(os.devnull)
    (home / "gres.conf").write_text(f"Name=gpu File={home}/gpu[0-3]\n")
    (home / "slurm.conf").write_text(
        f"ClusterName=test\nSlurmctldHost={host}({NODES['node1']})\nAuthType=auth/none\nCredType=cred/none\n"
        f"ProctrackType=proctrack/linuxproc\nTaskPlugin=task/none\nMpiDefault=none\nSlurmUser=root\n"
        f"StateSaveLocation={home}/state\nSlurmdSpoolDir={home}/spool/%n\nKillWait=600\nReturnToService=2\n"
        f"SlurmctldPidFile={home}/slurmctld.pid\nSlurmdPidFile={home}/%n.pid\n"
        f"SchedulerParameters=sched_min_interval=0,batch_sched_delay=0,sched_interval=1\n"
        f"SelectType=select/cons_tres\nSelectTypeParameters=CR_CPU_Memory\nDefMemPerCPU=100\nGresTypes=gpu\n"
        f"SlurmdParameters=config_overrides\nPreemptType=preempt/partition_prio\nPreemptMode=CANCEL\n"
        + "".join(
            f"NodeName={node} NodeHostname={host} NodeAddr={address} Port={port} CPUs=16 "
            "RealMemory=102400 Gres=gpu:4\n"
            for port, (node, address) in enumerate(NODES.items(), start=17001)
        )
        + "PartitionName=all Nodes=ALL Default=YES GraceTime=600\n"
        + "PartitionName=abrupt Nodes=ALL PreemptMode=REQUEUE\nPartitionName=urgent Nodes=ALL PriorityTier=2\n"
    )
    monkeypatch.setenv("SLURM_CONF", str(home / "slurm.conf"))
    inside = (str(shutil.which("nsenter")), f"--net=/run/netns/{network}")
    servers: list[psutil.Popen] = []
    with contextlib.ExitStack() as stack:
        subprocess.run(["ip", "netns", "add", network], check=True)
        stack.callback(subprocess.run, ["ip", "netns", "delete", network], check=True)
        subprocess.run(["ip", "-n", network, "link", "set", "lo", "up"], check=True)
        for address in NODES.values():
            subprocess.run(["ip", "-n", network, "address", "add", f"{address}/32", "dev", "lo"], check=True)
        for server in (["slurmctld"], *([SLURMD, "-N", node] for node in NODES)):
            with (home / f"{Path(server[0]).name}.log").open("ab") as log:
                servers.append(psutil.Popen([*inside, *ISOLATED, *server, "-D"], stdout=log, stderr=log))
            stack.callback(servers[-1].wait)
            stack.callback(servers[-1].kill)

        def idle() -> bool:
            asked = subprocess.run(
                [*inside, "sinfo", "--noheader", "--format=%T %D"], capture_output=True, check=False
            )
            return asked.stdout.split() == [b"idle", b"2"]

        until(lambda: idle() or servers[-1].poll() is not None, 60.0, (home / "slurmd.log").read_text)
        if servers[-1].poll() is not None:  # a container without control groups, for instance
            output = (home / "slurmd.log").read_text().strip().splitlines()
            pytest.skip(f"slurmd does not run on this machine: {output[-1] if output else 'it says nothing'}")
        yield SlurmServer(inside, servers[1:])
