"""The fork server for warm starts: `python -m tests.warm.server ADDRESS [MODULE ...]`. It exits when stdin closes."""

from __future__ import annotations

import contextlib
import ctypes
import importlib
import json
import os
import runpy
import select
import signal
import socket
import subprocess
import sys
import traceback
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NoReturn

from moe_fragment.import_speedup import heavy_imports
from tests import simulated_accelerator

PRELOAD = ("moe_fragment.viz", "tests.warm.preload")
_NETWORK = 0x40000000
"""The `CLONE_NEWNET` flag of `setns`."""
_PIDFD_OPEN = 434
"""The number of the system call `pidfd_open`."""
SETTLED = ("DS_", "HF_", "OMP_", "TORCH", "TRANSFORMERS_")
"""Variables that libraries read on import. A process with different values must start cold."""
_ADJUSTABLE = ("TORCHINDUCTOR_CACHE_DIR", "HF_TOKEN_PATH")
"""Exceptions to `SETTLED`: importing torch's compiler sets the first, and `_run_command` applies the second."""


def main(address: str, *modules: str) -> None:
    """Preload the libraries, then fork a process for each request."""
    settled = _settled(os.environ)  # the imports set more variables
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(address)
    listener.listen(64)
    sys.stdout.write("ready\n")
    sys.stdout.flush()
    with heavy_imports():
        for name in (*PRELOAD, *modules):
            importlib.import_module(name)
    signal.signal(signal.SIGCHLD, _reap_supervisors)
    while True:
        ready, _, _ = select.select([listener, sys.stdin], [], [])
        if sys.stdin in ready:
            os._exit(0)
        client, _ = listener.accept()
        if os.fork() == 0:
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            listener.close()
            _supervise(client, settled)
        client.close()


def _reap_supervisors(*_: object) -> None:
    """Wait for the supervisors that have exited. If SIGCHLD were ignored, their CPU time would not be counted."""
    with contextlib.suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass


def _settled(environment: Mapping[str, str]) -> dict[str, str]:
    settled = {name: value for name, value in environment.items() if name.startswith(SETTLED)}
    for name in _ADJUSTABLE:
        settled.pop(name, None)
    if settled.get("DS_ACCELERATOR") == simulated_accelerator.DEVICE:  # which a fork can still install
        settled["DS_ACCELERATOR"] = "cpu"
    return settled


def _supervise(client: socket.socket, settled: Mapping[str, str]) -> None:
    """Fork the requested process, report its exit code, and kill it if the client disconnects."""
    head, (*streams, network, pids, mounts), _, _ = socket.recv_fds(client, 8, 6)
    request = json.loads(client.makefile("rb").read(int.from_bytes(head, "big")))
    if _settled(request["environment"]) != settled:
        client.sendall(b"0\n")
        os._exit(0)
    is_other_host = not os.path.samestat(os.fstat(pids), os.stat("/proc/self/ns/pid"))
    for namespace in (pids, mounts):
        if is_other_host and ctypes.CDLL(None).setns(namespace, 0):
            client.sendall(b"0\n")
            os._exit(0)
        os.close(namespace)
    pid = os.fork()
    if pid == 0:
        client.sendall(f"{os.getpid()}\n".encode())  # as seen in the client's PID namespace
        client.close()
        os.setsid()
        ctypes.CDLL(None).setns(network, _NETWORK)  # only root can be in another namespace
        os.close(network)
        for number, stream in enumerate(streams):
            os.dup2(stream, number)
            os.close(stream)
        os.chdir(request["directory"])
        _run_command(request["words"], request["environment"])
    for stream in (*streams, network):
        os.close(stream)
    ended = _open_pidfd(pid)
    ready, _, _ = select.select([client, ended], [], [])
    if ended not in ready:
        with contextlib.suppress(ProcessLookupError):  # it has no group of its own yet
            os.killpg(pid, signal.SIGKILL)
        os.kill(pid, signal.SIGKILL)
    _, status = os.waitpid(pid, 0)
    with contextlib.suppress(BrokenPipeError):
        client.sendall(f"{os.waitstatus_to_exitcode(status)}\n".encode())
    os._exit(0)


def _open_pidfd(pid: int) -> int:
    """Return a descriptor that is readable once the process has exited. conda's Python may lack `os.pidfd_open`."""
    descriptor = ctypes.CDLL(None, use_errno=True).syscall(_PIDFD_OPEN, pid, 0)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), f"pidfd_open failed for process {pid}")
    return descriptor


def _run_command(words: Sequence[str], environment: Mapping[str, str]) -> NoReturn:
    """Run a command in this process and then exit, even if its output streams are broken.

    An exception that escaped would finalize the interpreter, which takes seconds with the preloaded libraries.
    """
    code = 1
    try:
        code = _run_main(words, environment)
        sys.stdout.flush()
        sys.stderr.flush()
    finally:
        os._exit(code)


def _run_main(words: Sequence[str], environment: Mapping[str, str]) -> int:
    """Run a command's module or script as `__main__`, and return its exit code."""
    os.environ.clear()
    os.environ.update(environment)
    hub: Any = sys.modules["huggingface_hub.constants"]
    hub.HF_TOKEN_PATH = environment.get("HF_TOKEN_PATH", os.path.join(hub.HF_HOME, "token"))
    sys.stdin = os.fdopen(0, closefd=False)
    sys.stdout = os.fdopen(1, "w", buffering=1, closefd=False)
    sys.stderr = os.fdopen(2, "w", buffering=1, closefd=False)
    module = words[0] == "-m"
    subprocess.Popen = _Rank if words[1:2] == ["deepspeed.launcher.launch"] else _Popen  # type: ignore[misc, assignment]
    sys.argv = list(words[1:] if module else words)
    sys.path[0] = os.getcwd() if module else os.path.dirname(words[0])
    code: Any = 0
    try:
        if environment.get("DS_ACCELERATOR") == simulated_accelerator.DEVICE:
            sys.path += environment["PYTHONPATH"].split(os.pathsep)  # has the entry point that doctor seeks
            simulated_accelerator.install()
        if module:
            runpy.run_module(words[1], run_name="__main__", alter_sys=True)
        else:
            runpy.run_path(words[0], run_name="__main__")
    except SystemExit as end:
        code = end.code
        if isinstance(code, str):
            sys.stderr.write(f"{code}\n")
    except BaseException:
        traceback.print_exc()
        code = 1
    return code if isinstance(code, int) else int(code is not None)


class _Rank:
    """Replaces `subprocess.Popen` in the DeepSpeed launcher, to fork the ranks as its children."""

    def __init__(self, command: Sequence[str], env: Mapping[str, str]) -> None:
        self.returncode: int | None = None
        self.pid = os.fork()
        if self.pid == 0:
            # Set the process name: `ada0`, or `0` if one launcher runs all clusters.
            cluster = command[command.index("--cluster") + 1] if "--cluster" in command else ""
            Path("/proc/self/comm").write_text(cluster + env["LOCAL_RANK"])
            _run_command([word for word in command[1:] if word != "-u"], env)

    def poll(self) -> int | None:
        """Return the exit code, or None while the rank is running."""
        if self.returncode is None:
            pid, status = os.waitpid(self.pid, os.WNOHANG)
            self.returncode = os.waitstatus_to_exitcode(status) if pid else None
        return self.returncode


_Popen = subprocess.Popen

if __name__ == "__main__":
    main(*sys.argv[1:])
