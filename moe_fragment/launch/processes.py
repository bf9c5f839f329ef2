"""Start a cluster's deepspeed launcher with its own log, handle signals, and terminate all of its processes."""

from __future__ import annotations

import base64
import contextlib
import json
import os
import random
import secrets
import shlex
import signal
import socket
import subprocess
import sys
import textwrap
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from types import FrameType

import psutil

from moe_fragment.coordination import SECRET, SECRET_FILE
from moe_fragment.launch.exit_record import (
    ATTEMPT,
    ExitKind,
    ExitRecord,
    current_records,
    parse_records,
    strip_records,
)
from moe_fragment.launch.parent_watch import LAUNCH_PID, is_alive
from moe_fragment.launch.startup_phases import PHASES, phase_of
from moe_fragment.topology.address import COORDINATOR_PORT

LAUNCHER = (sys.executable, "-u", "-m", "deepspeed.launcher.launch")
"""DeepSpeed's per-node launcher. It is called directly because the placement of ranks is already known."""
_GRACE_S = 10.0
_SHOWN_LINES = 25
_MAX_ERROR_LINES = 3
_MAX_CAUSE_CHARS = 160
_NOT_TRAINING = "launch: waiting to start the cluster\n"
_DEBOUNCE_S = 1.0
"""Signals within this many seconds of the first are treated as one, as a shutdown sends both SIGTERM and SIGHUP."""
_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
_RESERVED_PORTS = 200
"""How many ports `free_port` leaves to the coordinator's and the gateways' defaults."""
_recent_ports: deque[int] = deque(maxlen=1024)
"""Ports that `free_port` has returned. Their users may not have bound them yet."""


@dataclass
class Launcher:
    """A deepspeed launcher, which starts the ranks of one cluster and waits for them."""

    cluster: str
    ranks: int
    process: subprocess.Popen[bytes]
    log: Path
    start: int
    """Byte offset in the log at which the output of this attempt begins."""
    attempt: str = ""
    """The ID in the exit records of this attempt."""
    _open_log: Path = Path(os.devnull)
    """The path of a file descriptor, which keeps the log readable after it has been moved or deleted."""
    _reached: int = 0

    @staticmethod
    def start_local(
        recipe: Path,
        overrides: Sequence[str],
        directory: Path,
        cluster: str,
        devices: Sequence[int | str],
        coordinator: str,
        secret: str = "",
        is_script: bool = False,
    ) -> Launcher:
        """Start a single-node cluster on this machine.

        `secret` is the fleet's shared authentication secret. If it is empty, the ranks inherit the secret from this
        process's environment.
        """
        command = [
            *local_launcher_command(devices),
            *rank_arguments(recipe, overrides, cluster, coordinator, is_script),
        ]
        return Launcher.run(command, directory, cluster, len(devices), environment(secret=secret))

    @staticmethod
    def run(
        command: Sequence[str], directory: Path, cluster: str, ranks: int, variables: Mapping[str, str]
    ) -> Launcher:
        """Run a launcher command with the environment `variables`, appending its output to `directory`/launcher.log."""
        directory.mkdir(parents=True, exist_ok=True)  # a restarted cluster may have lost its disk
        log = directory / "launcher.log"
        outer_attempt = variables.get(ATTEMPT, "")
        attempt = outer_attempt + secrets.token_hex(4)
        with log.open("ab", buffering=0) as output:
            with contextlib.suppress(OSError):  # a full disk may have space again later
                output.write(f"{shlex.join(command)}\n".encode())
                if outer_attempt:
                    output.write(ExitRecord("", ExitKind.STARTED).encode(attempt))
            start = output.tell()
            # In a new session, Ctrl-C reaches only this process, which then stops the others in order. The session also
            # identifies the ranks after their launcher has died.
            process = subprocess.Popen(
                command,
                stdout=output,
                stderr=subprocess.STDOUT,
                stdin=subprocess.DEVNULL,
                env={**variables, ATTEMPT: attempt},
                start_new_session=True,
            )
            descriptor = os.dup(output.fileno())
        launcher = Launcher(cluster, ranks, process, log, start, attempt, Path(f"/proc/self/fd/{descriptor}"))
        weakref.finalize(launcher, os.close, descriptor)
        return launcher

    def note(self, message: str, kind: ExitKind | None = None) -> None:
        """Append a message from the supervising process to the cluster's log, with an exit record if `kind` is set."""
        # A full disk is no reason to end a run.
        with contextlib.suppress(OSError), self.log.open("ab") as file:
            if kind is not None:
                file.write(ExitRecord(message, kind).encode(self.attempt))
            file.write(f"launch: {message}\n".encode())

    def processes(self) -> list[psutil.Process]:
        """Return all processes of the cluster, with the launcher last."""
        return _sessions([self])

    def is_disk_full(self) -> bool:
        """Return whether the disk that holds the run directory is full."""
        with contextlib.suppress(OSError):
            return os.statvfs(self.log.parent).f_bavail == 0
        return False

    def is_frozen(self) -> bool:
        """Return whether a signal or a debugger has suspended one of the cluster's processes."""
        for process in self.processes():
            with contextlib.suppress(psutil.NoSuchProcess):
                if process.status() == psutil.STATUS_STOPPED:
                    return True
        return False

    def kill(self) -> None:
        """Send SIGKILL to all processes of the cluster."""
        for process in self.processes():
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()

    def output(self) -> str:
        """Return the text that was logged since this launcher started, without the exit records."""
        return strip_records(self._read_log())

    def exit_records(self) -> list[ExitRecord]:
        """Return the exit records of this attempt, with the root cause first."""
        return current_records(self._read_log(), self.attempt)

    def _read_log(self) -> str:
        """Return the log from `start` on, all of it if it was truncated, or an empty string if it cannot be read."""
        for path in (self.log, self._open_log):
            with contextlib.suppress(OSError), path.open("rb") as file:
                emptied = file.seek(0, os.SEEK_END) < self.start
                file.seek(0 if emptied else self.start)
                return file.read().decode(errors="replace")
        return ""

    @property
    def phase(self) -> int:
        """Index in `PHASES` of the latest startup phase that the cluster has reached."""
        self._reached = max(self._reached, phase_of(self.output()))
        return self._reached

    @property
    def started_training(self) -> bool:
        """Whether the ranks have started training, even if they have exited since."""
        return self.phase == len(PHASES) - 1

    @property
    def is_training(self) -> bool:
        """Whether the cluster's ranks are currently training or saving a checkpoint.

        This can be False even though the launcher is running. For example, a remote cluster may be restarting or
        waiting in a job queue.
        """
        if self.process.poll() is not None or not self.started_training:
            return False
        _, marker, since = self.output().rpartition(_NOT_TRAINING)
        return not marker or phase_of(since) == len(PHASES) - 1

    @property
    def is_retrying(self) -> bool:
        """Whether a remote `join` has restarted the cluster after an interruption, and it has not trained since."""
        _, _, since = self._read_log().rpartition(PHASES[-1])
        return any(record.kind is ExitKind.RETRYING for record in parse_records(since, self.attempt))

    @property
    def is_unreachable(self) -> bool:
        """Whether the attempt has ended because ssh could not reach the cluster's host."""
        return any(record.kind is ExitKind.UNREACHABLE for record in self.exit_records())

    def failure_report(self) -> str:
        """Describe how the cluster failed. Quote the end of its log if the exit records are missing or damaged."""
        cause = self._known_cause()
        ended = f"because {cause}" if cause else f"with code {self.process.returncode}"
        records = self.exit_records()
        errors = [line for record in records if record.is_error for line in record.error_lines()]
        lines = errors[:_MAX_ERROR_LINES]
        if not errors or any(record.kind is ExitKind.DAMAGED for record in records):
            lines += self.output().splitlines()[-_SHOWN_LINES:]
        shown = "\n  ".join(dict.fromkeys(lines))
        return f"cluster {self.cluster} ended {ended}; {self.log} says:\n  {shown}"

    def cause(self) -> ExitRecord:
        """Return the root cause of the cluster's failure, with a message of one line."""
        if cause := self._known_cause():
            return ExitRecord(cause)
        errors = (record for record in self.exit_records() if record.is_error)
        first = next(errors, ExitRecord(f"it ended with code {self.process.returncode}"))
        if first.kind is not ExitKind.ERROR:  # The message ends with the settings that would save memory.
            return first
        return replace(first, message=textwrap.shorten(first.message, _MAX_CAUSE_CHARS, placeholder=" …"))

    def _known_cause(self) -> str:
        """Return a cause of failure that the log cannot show (a full disk or a killed rank), or an empty string."""
        if self.is_disk_full():
            return f"the disk of {self.log.parent} is full"
        number = (
            256 - self.process.returncode
        )  # the deepspeed launcher exits with the rank's code, such as -9
        if not 0 < number < 128 or number not in set(signal.Signals):
            return ""
        return f"{'its rank 0' if self.ranks == 1 else 'a rank'} was killed ({signal.Signals(number).name})"


def mark_not_training(directory: Path) -> None:
    """Write a "not training" marker to the launcher.log in a cluster's `directory`.

    A shutdown normally waits for each cluster to save a checkpoint. It does not wait for a cluster with this marker.
    """
    with contextlib.suppress(OSError), (directory / "launcher.log").open("a", encoding="utf-8") as log:
        log.write(_NOT_TRAINING)


def local_launcher_command(devices: Sequence[int | str]) -> list[str]:
    """Return the deepspeed launcher command for a single-node cluster on this machine."""
    return [*LAUNCHER, world_info({"localhost": devices}), f"--master_port={free_port()}"]


def world_info(devices: Mapping[str, Sequence[int | str]]) -> str:
    """Encode the devices of each host, in rank order, as the deepspeed launcher's `--world_info` argument."""
    world = {host: [*ids] for host, ids in devices.items()}
    return f"--world_info={base64.urlsafe_b64encode(json.dumps(world).encode()).decode()}"


def rank_arguments(
    recipe: Path, overrides: Sequence[str], cluster: str, coordinator: str, is_script: bool = False
) -> list[str]:
    """Return the deepspeed launcher arguments that run the recipe trainer, or the user's script, on each rank."""
    module = "moe_fragment.launch.script_runner" if is_script else "moe_fragment.train"
    return [
        *("--module", module, "--recipe", str(recipe)),
        *("--cluster", cluster, "--coordinator", coordinator, *overrides),
    ]


def supervisor_command(recipe: Path, overrides: Sequence[str], cluster: str, coordinator: str) -> list[str]:
    """Return the command that runs one cluster of a multi-machine fleet under `remote.supervisor`."""
    supervisor = (sys.executable, "-u", "-m", "moe_fragment.launch.remote.supervisor")
    return [*supervisor, str(recipe), cluster, coordinator, *overrides]


def environment(*, secret: str = "") -> dict[str, str]:
    """Return the environment for child processes. PATH starts with Python's directory; OMP_NUM_THREADS defaults to 1.

    A non-empty `secret` replaces the fleet secret in the environment.
    """
    bin_directory = os.path.dirname(sys.executable)
    inherited = dict(os.environ)
    # ROCm reads both variables, but its own would override the GPUs that DeepSpeed's launcher assigns to a cluster.
    if inherited.get("HIP_VISIBLE_DEVICES"):
        inherited["CUDA_VISIBLE_DEVICES"] = inherited.pop("HIP_VISIBLE_DEVICES")
    return {
        "OMP_NUM_THREADS": "1",
        **inherited,
        "PATH": os.pathsep.join([bin_directory, os.environ.get("PATH", "")]),
        "PYTHONUNBUFFERED": "1",
        LAUNCH_PID: str(os.getpid()),
        **({SECRET: secret, SECRET_FILE: ""} if secret else {}),
    }


def stop(launchers: Sequence[Launcher]) -> None:
    """Terminate all processes of these launchers, and kill those that outlast the grace period."""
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
    """Return all processes in the Unix sessions of the deepspeed launchers.

    Callers signal the processes in this order, so the ranks are listed before the launchers. A launcher kills all of
    its ranks as soon as one rank exits.
    """
    groups = {launcher.process.pid for launcher in launchers}
    processes = []
    # `process_iter` caches processes by PID, and could return a dead one whose PID has been reused.
    for pid in psutil.pids():
        with contextlib.suppress(OSError, psutil.Error):
            if os.getsid(pid) in groups:
                processes.append(psutil.Process(pid))
    return sorted(processes, key=lambda process: process.pid in groups)


class ShutdownHandler:
    """Signal handler that shuts a launcher down cleanly on Ctrl-C, SIGTERM or a closed terminal."""

    def __init__(self, signals: Sequence[int] = ()) -> None:
        self._signals = signals
        self.on_signal: Callable[[], None] = lambda: None
        """Called immediately on every signal, before any other handling."""
        self.graceful_stop: Callable[[], None] | None = None
        """If set, the first signal calls this instead of raising KeyboardInterrupt; a second signal still raises."""
        self.has_work_to_save: Callable[[], bool] = lambda: True
        """Asked when the signal arrives, because a polled answer could miss the first steps. If False, it raises."""
        self.requested_at_s: float | None = None
        """Monotonic time at which a graceful stop was requested."""
        self.number = 0
        """Number of the most recent signal."""
        self._terminals = [stream for stream in (1, 2) if os.isatty(stream)]

    def __call__(self, number: int, _frame: FrameType | None) -> None:
        self.number = number
        self.on_signal()
        if number == signal.SIGHUP:
            self._detach_terminal()
        if self.requested_at_s is not None and time.monotonic() - self.requested_at_s < _DEBOUNCE_S:
            return
        if self.graceful_stop is not None and self.requested_at_s is None and self.has_work_to_save():
            self.requested_at_s = time.monotonic()
            self.graceful_stop()
            return
        _ignore_signals()
        raise KeyboardInterrupt

    def install(self) -> None:
        """Install this object as the handler of the termination signals.

        Stopping the clusters leaves these signals ignored, so call this method again before restarting the clusters.
        """
        for number in self._signals:
            signal.signal(number, self)

    def _detach_terminal(self) -> None:
        """Redirect output from a closed terminal to /dev/null, so that a failing write cannot prevent cleanup."""
        devnull = os.open(os.devnull, os.O_WRONLY)
        for stream in self._terminals:
            os.dup2(devnull, stream)
        os.close(devnull)


@contextlib.contextmanager
def stop_on_signals() -> Iterator[ShutdownHandler]:
    """Handle SIGINT, SIGTERM and SIGHUP with a `ShutdownHandler` inside the block."""
    handles_sighup = signal.getsignal(signal.SIGHUP) != signal.SIG_IGN  # not under nohup
    signals = [number for number in _SIGNALS if number != signal.SIGHUP or handles_sighup]
    shutdown = ShutdownHandler(signals)
    before = {number: signal.getsignal(number) for number in signals}
    shutdown.install()
    try:
        yield shutdown
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


@contextlib.contextmanager
def termination_signals_blocked() -> Iterator[None]:
    """Make child processes that are created in this context start with SIGTERM and SIGHUP blocked.

    A job scheduler or a system shutdown signals all processes at once. The children must instead exit in the order that
    their supervising process chooses. A child can unblock the signals itself; see `fault_tolerance.watchdog`.
    """
    before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM, signal.SIGHUP})
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def _ignore_signals() -> None:
    """Ignore termination signals, because an interrupted cleanup would leave orphaned ranks training."""
    for number in _SIGNALS:
        signal.signal(number, signal.SIG_IGN)


def free_port() -> int:
    """Return a TCP port that is free now and likely to stay free until it is used.

    The port is below Linux's ephemeral range, so no outgoing connection can take it. It is chosen at random, so
    simultaneous launches are unlikely to collide.
    """
    rng = random.SystemRandom()
    for _ in range(100):
        port = rng.randrange(20_000, 32_768)
        if port in _recent_ports or COORDINATOR_PORT <= port < COORDINATOR_PORT + _RESERVED_PORTS:
            continue
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind(("", port))
            _recent_ports.append(port)
            return port
    raise OSError("no free TCP port was found between 20000 and 32767")
