"""Sites that `launch` reaches over ssh. Each has its own server, processes and disk, and can fail as a whole."""

from __future__ import annotations

import contextlib
import os
import shlex
import shutil
import signal
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import psutil
import pytest

from moe_fragment.launch.processes import free_port
from tests.fleet.commands import BIN, Command, no_leaked_processes, until
from tests.fleet.servers import ISOLATED, SSHD, can_isolate, setup


class Site:
    """A machine whose logins start in `disk`, where `python3` has the package."""

    def __init__(self, folder: Path, name: str, variables: Mapping[str, str]) -> None:
        self.disk = folder / name
        self.port = free_port()
        self._variables = {"PATH": f"{BIN}:{os.environ['PATH']}", **variables}
        self._log = folder / f"{name}.log"
        self._config = folder / f"{name}.conf"
        self._config.write_text(
            f"ListenAddress 127.0.0.1:{self.port}\nHostKey {folder}/host\nAuthorizedKeysFile {folder}/user.pub\n"
            "PidFile none\nStrictModes no\nUsePAM no\nPasswordAuthentication no\nPermitRootLogin yes\n"
            f'ForceCommand cd {self.disk} && HOME={self.disk} exec sh -c "$SSH_ORIGINAL_COMMAND"\n'
        )
        self.replace_disk()
        self.switch_on()

    def replace_disk(self) -> None:
        """Install an empty disk. The machine must be off."""
        shutil.rmtree(self.disk, ignore_errors=True)
        self.disk.mkdir()
        exports = [f"export {name}={shlex.quote(value)}" for name, value in self._variables.items()]
        (self.disk / ".bash_profile").write_text("\n".join([setup(), *exports]))

    def switch_on(self) -> None:
        with self._log.open("wb") as log:
            self._machine = psutil.Popen([*ISOLATED, SSHD, "-D", "-e", "-f", self._config], stderr=log)
        until(lambda: "listening" in self._log.read_text(), 10.0, self._log.read_text)
        self._namespace = _namespace_of(self._machine.children()[0].pid)

    def switch_off(self) -> None:
        """End all processes without a warning."""
        if self._machine.poll() is None:
            self._machine.kill()
            self._machine.wait()
            until(lambda: not self._processes(), 30.0, lambda: f"still there: {self._processes()}")

    @contextlib.contextmanager
    def switched_off(self) -> Iterator[None]:
        self.switch_off()
        yield
        self.switch_on()

    @contextlib.contextmanager
    def frozen(self) -> Iterator[None]:
        """Suspend all processes. To its peers, the machine is silent, and its connections stay open."""
        stopped: list[psutil.Process] = []
        while running := [process for process in self._processes() if process not in stopped]:
            stopped += running
            _signal_all(running, signal.SIGSTOP)
        try:
            yield
        finally:
            _signal_all(stopped, signal.SIGCONT)

    def _processes(self) -> list[psutil.Process]:
        found = []
        psutil.process_iter.cache_clear()  # process IDs are reused
        for process in psutil.process_iter():
            with contextlib.suppress(psutil.Error, OSError):
                if _namespace_of(process.pid) == self._namespace and process.status() != psutil.STATUS_ZOMBIE:
                    found.append(process)
        return found


def _namespace_of(pid: int) -> str:
    return os.readlink(f"/proc/{pid}/ns/pid")


def _signal_all(processes: Sequence[psutil.Process], number: int) -> None:
    for process in processes:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.send_signal(number)


class Sites(dict[str, Site]):
    """The sites by their host names, and the launcher's directory `home`, from which ssh reaches them."""

    def __init__(self, home: Path, names: Sequence[str], variables: Mapping[str, str]) -> None:
        self.home = home
        folder = home / "sites"
        (folder / "bin").mkdir(parents=True)
        Path("/run/sshd").mkdir(exist_ok=True)
        for key in ("host", "user"):
            subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", folder / key], check=True)
        super().__init__({name: Site(folder, name, variables) for name in names})
        (folder / "client").write_text(
            "".join(f"Host {name}\n Port {site.port}\n" for name, site in self.items())
            + f"Host *\n HostName 127.0.0.1\n Port {free_port()}\n IdentityFile {folder}/user\n IdentitiesOnly yes\n"
            f" UserKnownHostsFile {folder}/known\n StrictHostKeyChecking accept-new\n"
        )
        wrapper = folder / "bin" / "ssh"
        wrapper.write_text(f'#!/bin/sh\nexec {shutil.which("ssh")} -F {folder}/client "$@"\n')
        wrapper.chmod(0o755)
        self._path = f"{wrapper.parent}:{BIN}:{os.environ['PATH']}"

    def start(self, *words: object) -> Command:
        """Start a command of the package on the launcher's machine."""
        return Command(self.home, "moe-fragment", *words, PATH=self._path)

    def run(self, *words: object, exit_code: int = 0) -> Command:
        """Run such a command to its end."""
        command = self.start(*words)
        assert command.wait(600) == exit_code, command.output
        return command


@contextlib.contextmanager
def running_sites(home: Path, names: Sequence[str], **variables: str) -> Iterator[Sites]:
    """Switch on sites with these environment variables, and leave no process behind."""
    if not os.access(SSHD, os.X_OK) or not can_isolate():
        pytest.skip("needs an ssh server (Debian's openssh-server) and the right to create PID namespaces")
    with no_leaked_processes(home):
        sites = Sites(home, names, variables)
        try:
            yield sites
        finally:
            for site in sites.values():
                site.switch_off()
