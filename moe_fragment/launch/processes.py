"""The launcher of a cluster and all that it starts: begun with a log of its own, and ended to the last process."""

from __future__ import annotations

import base64
import contextlib
import json
import os
import random
import shlex
import signal
import socket
import subprocess
import sys
import textwrap
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import FrameType

import psutil

from moe_fragment.coordination import SECRET, SECRET_FILE
from moe_fragment.launch.parent_watch import LAUNCH_PID, is_alive
from moe_fragment.launch.startup_phases import PHASES, phase_of

LAUNCHER = (sys.executable, "-u", "-m", "deepspeed.launcher.launch")
"""What the `deepspeed` command starts on every host once it has found out where ranks go, which is known here."""
_GRACE_S = 10.0
_SHOWN_LINES = 25
_OUR_LINES = 3
_OURS = "moe-fragment: "
"""What ranks write before a sentence for people."""
_CAUSE_LETTERS = 160
_AT_ONCE_S = 1.0
"""Signals that come so soon after the first are part of it: a shutdown sends SIGTERM and SIGHUP."""
_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


@dataclass
class Launcher:
    """A deepspeed launcher, which starts the ranks of one cluster and waits for them."""

    cluster: str
    ranks: int
    process: subprocess.Popen[bytes]
    log: Path
    start: int
    """Where in the log this launch begins; earlier ones wrote before it."""
    _reached: int = 0

    @staticmethod
    def begin(
        recipe: Path,
        overrides: Sequence[str],
        directory: Path,
        cluster: str,
        devices: Sequence[int | str],
        coordinator: str,
        secret: str = "",
    ) -> Launcher:
        """Start one on this machine; what it and its ranks print goes to `launcher.log` in `directory`.

        `secret` is the fleet's; without one the environment's holds.
        """
        command = [*on_this_machine(devices), *training(recipe, overrides, cluster, coordinator)]
        return Launcher.run(command, directory, cluster, len(devices), environment(secret=secret))

    @staticmethod
    def run(
        command: Sequence[str], directory: Path, cluster: str, ranks: int, variables: Mapping[str, str]
    ) -> Launcher:
        """Start it by this command and with this environment; see `begin`."""
        directory.mkdir(parents=True, exist_ok=True)  # a restarted cluster may have lost its disk
        log = directory / "launcher.log"
        with log.open("ab", buffering=0) as output:
            with contextlib.suppress(
                OSError
            ):  # the disk is full, and may not be when the cluster has started
                output.write(f"{shlex.join(command)}\n".encode())
            # A session of its own: Ctrl-C reaches this process only, which then ends the others in order, and the group
            # of the launcher is the list of its ranks even when the launcher itself is gone.
            process = subprocess.Popen(
                command,
                stdout=output,
                stderr=subprocess.STDOUT,
                stdin=subprocess.DEVNULL,
                env=variables,
                start_new_session=True,
            )
            return Launcher(cluster, ranks, process, log, output.tell())

    def note(self, sentence: str) -> None:
        """Add what this launch has to say to the log."""
        # A full disk is no reason to end a run.
        with contextlib.suppress(OSError), self.log.open("ab") as file:
            file.write(f"launch: {sentence}\n".encode())

    def processes(self) -> list[psutil.Process]:
        """All that it has started, and itself last."""
        return _sessions([self])

    def is_full(self) -> bool:
        """Whether there is no room left on the disk of its run directory."""
        with contextlib.suppress(OSError):
            return os.statvfs(self.log.parent).f_bavail == 0
        return False

    def is_frozen(self) -> bool:
        """Whether one of its processes is stopped, by a signal or a debugger."""
        for process in self.processes():
            with contextlib.suppress(psutil.NoSuchProcess):
                if process.status() == psutil.STATUS_STOPPED:
                    return True
        return False

    def kill(self) -> None:
        """End all of its processes at once."""
        for process in self.processes():
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()

    def said(self) -> str:
        """What the launcher and its ranks have printed, as far as the log still has it: people move and empty logs."""
        with contextlib.suppress(OSError), self.log.open("rb") as file:
            emptied = file.seek(0, os.SEEK_END) < self.start
            file.seek(0 if emptied else self.start)
            return file.read().decode(errors="replace")
        return ""

    @property
    def phase(self) -> int:
        """Index of the phase that its first rank has come to; see `PHASES`."""
        self._reached = max(self._reached, phase_of(self.said()))
        return self._reached

    @property
    def trains(self) -> bool:
        """Whether its ranks have begun to train, even if they have ended since."""
        return self.phase == len(PHASES) - 1

    def story(self) -> str:
        """A sentence on how the cluster ended, and why as far as its log tells."""
        lines = self.said().splitlines()
        why = self._known_cause()
        ended = f"because {why}" if why else f"with code {self.process.returncode}"
        ours = [line for line in lines if line.startswith(_OURS)]
        shown = "\n  ".join(dict.fromkeys(ours[:_OUR_LINES] or lines[-_SHOWN_LINES:]))
        return f"cluster {self.cluster} ended {ended}; {self.log} says:\n  {shown}"

    def cause(self) -> str:
        """Why the cluster ended, in a few words."""
        if why := self._known_cause():
            return why
        ours = (line.removeprefix(_OURS) for line in self.said().splitlines() if line.startswith(_OURS))
        said = next(ours, f"it ended with code {self.process.returncode}")
        return textwrap.shorten(said, _CAUSE_LETTERS, placeholder=" …")

    def _known_cause(self) -> str:
        """What its log cannot tell: that there was no room to write it, or which signal has ended which rank."""
        if self.is_full():
            return f"the disk of {self.log.parent} is full"
        number = 256 - self.process.returncode  # as the deepspeed launcher passes on a rank's -9
        if not 0 < number < 128 or number not in set(signal.Signals):
            return ""
        return f"{'its rank 0' if self.ranks == 1 else 'a rank'} was killed ({signal.Signals(number).name})"


def on_this_machine(devices: Sequence[int | str]) -> list[str]:
    """What starts the ranks of a cluster that is on this machine alone."""
    return [*LAUNCHER, world_info({"localhost": devices}), f"--master_port={free_port()}"]


def world_info(devices: Mapping[str, Sequence[int | str]]) -> str:
    """Which devices the ranks on each host get, in order, as deepspeed's launcher wants to be told."""
    world = {host: [*each] for host, each in devices.items()}
    return f"--world_info={base64.urlsafe_b64encode(json.dumps(world).encode()).decode()}"


def training(recipe: Path, overrides: Sequence[str], cluster: str, coordinator: str) -> list[str]:
    """What any launcher of a cluster is to start as its ranks."""
    return [
        *("--module", "moe_fragment.train", "--recipe", str(recipe)),
        *("--cluster", cluster, "--coordinator", coordinator, *overrides),
    ]


def tethered(recipe: Path, overrides: Sequence[str], cluster: str, coordinator: str) -> list[str]:
    """What holds a cluster of a fleet across machines; see `tether`."""
    tether = (sys.executable, "-u", "-m", "moe_fragment.launch.remote.supervisor")
    return [*tether, str(recipe), cluster, coordinator, *overrides]


def environment(*, secret: str = "") -> dict[str, str]:
    """Variables for what a launch starts: it finds the interpreter's own commands, and ranks share the cores fairly.

    `secret` goes to a fleet of its own; without one the environment's holds.
    """
    beside = os.path.dirname(sys.executable)
    return {
        "OMP_NUM_THREADS": "1",
        **os.environ,
        "PATH": os.pathsep.join([beside, os.environ.get("PATH", "")]),
        "PYTHONUNBUFFERED": "1",
        LAUNCH_PID: str(os.getpid()),
        **({SECRET: secret, SECRET_FILE: ""} if secret else {}),
    }


def stop(launchers: Sequence[Launcher]) -> None:
    """End every process that is left: all of the launchers' sessions."""
    _ignore_signals()
    processes = _sessions(launchers)
    for process in processes:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.terminate()
    deadline = time.monotonic() + _GRACE_S
    while any(map(is_alive, processes)) and time.monotonic() < deadline:
        time.sleep(_GRACE_S / 200)
    for process in filter(is_alive, processes):
        with contextlib.suppress(psutil.NoSuchProcess):
            process.kill()
    for launcher in launchers:
        launcher.process.wait()


def _sessions(launchers: Sequence[Launcher]) -> list[psutil.Process]:
    """All processes of their sessions; the launchers last, as they kill hard whom they see dying."""
    groups = {launcher.process.pid for launcher in launchers}
    processes = []
    # Not `process_iter`: it remembers who had a number at the last look, and would hand out the dead for the living.
    for pid in psutil.pids():
        with contextlib.suppress(OSError, psutil.Error):
            if os.getsid(pid) in groups:
                processes.append(psutil.Process(pid))
    return sorted(processes, key=lambda process: process.pid in groups)


class Interruption:
    """Ctrl-C, SIGTERM and a closed terminal, which all end a launch through its clean-up.

    Args:
        heard: numbers of the signals.
    """

    def __init__(self, heard: Sequence[int] = ()) -> None:
        self._heard = heard
        self.first: Callable[[], None] = lambda: None
        """Called at once, whatever follows."""
        self.politely: Callable[[], None] | None = None
        """What the first of them does instead, if there is anything; the next one ends the launch at once."""
        self.asked_at_s: float | None = None
        """When that was."""
        self.number = 0
        """The last signal."""
        self._terminals = [stream for stream in (1, 2) if os.isatty(stream)]

    def __call__(self, number: int, _frame: FrameType | None) -> None:
        self.number = number
        self.first()
        if number == signal.SIGHUP:
            self._forget_the_terminal()
        if self.asked_at_s is not None and time.monotonic() - self.asked_at_s < _AT_ONCE_S:
            return
        if self.politely is not None and self.asked_at_s is None:
            self.asked_at_s = time.monotonic()
            self.politely()
            return
        _ignore_signals()
        raise KeyboardInterrupt

    def listen(self) -> None:
        """Take them in; also after a clean-up, which none may interrupt, if more is to be started."""
        for number in self._heard:
            signal.signal(number, self)

    def _forget_the_terminal(self) -> None:
        """It is closed: whatever is written there from now on would fail, and end the launch before its clean-up."""
        nowhere = os.open(os.devnull, os.O_WRONLY)
        for stream in self._terminals:
            os.dup2(nowhere, stream)
        os.close(nowhere)


@contextlib.contextmanager
def stop_on_signals() -> Iterator[Interruption]:
    """See `Interruption`."""
    hangs_up = signal.getsignal(signal.SIGHUP) != signal.SIG_IGN  # not under nohup
    heard = [number for number in _SIGNALS if number != signal.SIGHUP or hangs_up]
    interruption = Interruption(heard)
    before = {number: signal.getsignal(number) for number in heard}
    interruption.listen()
    try:
        yield interruption
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


@contextlib.contextmanager
def sheltered() -> Iterator[None]:
    """What is started inside does not hear SIGTERM and SIGHUP until it asks to.

    Schedulers and shutdowns send them to all processes of a job at once; only the one that started the others knows in
    which order they are to end. See `Watchdog`.
    """
    before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM, signal.SIGHUP})
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def _ignore_signals() -> None:
    """Nothing may interrupt the clean-up: whoever is not ended there trains on alone."""
    for number in _SIGNALS:
        signal.signal(number, signal.SIG_IGN)


def free_port() -> int:
    """A TCP port that is free now, and likely to be when somebody listens on it.

    It lies below those that Linux gives to outgoing connections, any of which could take it meanwhile, and is drawn at
    random, so that launches in the same instant do not agree on one.

    Raises:
        OSError: none of a hundred was free.
    """
    draw = random.SystemRandom()
    for _ in range(100):
        port = draw.randrange(20_000, 32_768)
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind(("", port))
            return port
    raise OSError("no free TCP port was found between 20000 and 32767")
