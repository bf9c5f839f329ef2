"""The launcher's connection to a remote cluster.

The launcher starts an agent process (`remote.agent`) on the cluster's first host. The agent executes the launcher's
requests there.
"""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import threading
import time
from collections.abc import Callable, Mapping
from typing import IO, Any, Self

from moe_fragment.launch.preflight import LaunchError, UnreachableError
from moe_fragment.launch.remote.ssh import host_of, python_command
from moe_fragment.topology import Cluster
from moe_fragment.topology.remote_launch import Start

READY = b"moe_fragment is here\n"
"""The agent's first line of output. Anything before it was printed by the login shell."""
_HEARTBEAT_S = 5.0
_UNREACHABLE = 255
"""The exit code of ssh when the connection fails."""


class AgentConnection:
    """Starts the agent (`remote.agent`, which runs the launcher's requests) on a cluster's first host.

    The constructor sends it `request`, and leaving the `with` block stops it.

    `on_stderr` receives each line that the agent or ssh writes to stderr.

    Raises:
        LaunchError: the host is unreachable, or moe_fragment is not installed there.
    """

    def __init__(
        self,
        cluster: Cluster,
        request: Mapping[str, Any],
        on_stderr: Callable[[bytes], None] = lambda _: None,
    ) -> None:
        self._cluster, self._host = cluster, host_of(cluster) or "this machine"
        self._on_stderr, self._last_error = on_stderr, ""
        # Use a new session, so that terminating this process's session does not cut the connection before the agent has
        # been told to stop.
        self._process = subprocess.Popen(
            python_command(cluster, "moe_fragment.launch.remote.agent"),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            start_new_session=True,
        )
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._stdin = self._process.stdin.fileno()
        self._is_open = True
        self._sending = threading.RLock()
        """Keeps heartbeats out of a long message."""
        self.stdout: IO[bytes] = self._process.stdout
        """The agent's standard output."""
        self._listener = threading.Thread(target=self._read_stderr, name="stderr", daemon=True)
        self._listener.start()
        self.send(json.dumps(request).encode() + b"\n")
        if not any(line.endswith(READY) for line in iter(lambda: self.stdout.readline(1 << 16), b"")):
            code = self._process.wait()
            self.__exit__()
            problem = (
                f"cluster {cluster.name} cannot be started on {self._host}: {self._failure_reason(code)}"
            )
            if code == _UNREACHABLE:
                raise UnreachableError(problem, cluster.name)
            raise LaunchError(
                f"{problem}; check that moe_fragment is installed on that host for "
                f"`{(cluster.start or Start()).python}` (start.python in the topology)"
            )
        threading.Thread(target=self._send_heartbeats, name="beat", daemon=True).start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        assert self._process.stdin is not None
        with self._sending, contextlib.suppress(OSError):
            self._is_open = False  # Another file may get the descriptor's number before the last heartbeat.
            self._process.stdin.close()
        self._process.wait()
        self.stdout.close()

    def send(self, data: bytes) -> None:
        """Write to the agent's stdin. Safe to call from a signal handler."""
        with self._sending, contextlib.suppress(OSError):  # the agent has exited
            while data and self._is_open:
                data = data[os.write(self._stdin, data) :]

    def wait(self) -> int:
        """Wait for the remote process and return its exit code. Raise `LaunchError` if the ssh connection was lost."""
        code = self._process.wait()
        if code in (_UNREACHABLE, -9):
            problem = f"the connection to {self._host} is gone: {self._failure_reason(code)}"
            raise UnreachableError(problem, self._cluster.name)
        return code

    def _failure_reason(self, code: int) -> str:
        self._listener.join(_HEARTBEAT_S)
        return self._last_error or f"exit code {code}"

    def _read_stderr(self) -> None:
        assert self._process.stderr is not None
        with self._process.stderr as lines:
            for line in lines:
                self._last_error = line.decode(errors="replace").strip() or self._last_error
                self._on_stderr(line)

    def _send_heartbeats(self) -> None:
        while self._process.poll() is None:
            time.sleep(_HEARTBEAT_S)
            self.send(b"\n")


def forward_output(data: bytes) -> None:
    """Copy a remote agent's output to stdout. Write errors are ignored, because a full disk may be temporary."""
    with contextlib.suppress(OSError):
        os.write(1, data)
