"""A connection to our own program on a cluster's first machine; see `far`."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import threading
import time
from collections.abc import Callable, Mapping
from typing import IO, Any, Self

from moe_fragment.launch.preflight import LaunchError
from moe_fragment.launch.remote.ssh import host_of, python_there
from moe_fragment.topology import Cluster
from moe_fragment.topology.remote_launch import Start

READY = b"moe_fragment is here\n"
"""Said first; whatever a login shell has printed comes before it."""
_BEAT_S = 5.0
_UNREACHABLE = 255
"""What ssh ends with if it could not do what it was asked to."""


class Reached:
    """Begun when it is made; `closing` it ends our program there.

    Args:
        cluster: which one.
        order: what is to be done there.
        complain: told each line that the program or ssh complains of.

    Raises:
        LaunchError: the machine cannot be reached, or has no moe_fragment.
    """

    def __init__(
        self, cluster: Cluster, order: Mapping[str, Any], complain: Callable[[bytes], None] = lambda _: None
    ) -> None:
        self._cluster, self._where = cluster, host_of(cluster) or "this machine"
        self._complain, self._complained = complain, ""
        # A session of its own: who ends this process and all that it has started would cut the line before it can say
        # so.
        self._process = subprocess.Popen(
            python_there(cluster, "moe_fragment.launch.remote.agent"),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            start_new_session=True,
        )
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._orders = self._process.stdin.fileno()
        self.news: IO[bytes] = self._process.stdout
        """What our program there says."""
        self._listener = threading.Thread(target=self._listen, name="complaints", daemon=True)
        self._listener.start()
        self.tell(json.dumps(order).encode() + b"\n")
        if not any(line == READY for line in iter(lambda: self.news.readline(1 << 16), b"")):
            code = self._process.wait()
            python = "" if code == _UNREACHABLE else f"; start.python is {(cluster.start or Start()).python}"
            raise LaunchError(
                f"cluster {cluster.name} cannot be started on {self._where}: {self._why(code)}{python}"
            )
        threading.Thread(target=self._beat, name="beat", daemon=True).start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        assert self._process.stdin is not None
        with contextlib.suppress(OSError):
            self._process.stdin.close()
        self._process.wait()
        self.news.close()

    def tell(self, said: bytes) -> None:
        """Send a line; a signal handler may."""
        with contextlib.suppress(OSError):  # it has ended
            while said:
                said = said[os.write(self._orders, said) :]

    def end(self) -> int:
        """Wait until our program there has ended; with which code.

        Raises:
            LaunchError: the connection broke.
        """
        code = self._process.wait()
        if code in (_UNREACHABLE, -9):
            raise LaunchError(f"the connection to {self._where} is gone: {self._why(code)}")
        return code

    def _why(self, code: int) -> str:
        self._listener.join(_BEAT_S)
        return self._complained or f"code {code}"

    def _listen(self) -> None:
        assert self._process.stderr is not None
        for line in self._process.stderr:
            self._complained = line.decode(errors="replace").strip() or self._complained
            self._complain(line)

    def _beat(self) -> None:
        """Show that this end is alive."""
        while self._process.poll() is None:
            time.sleep(_BEAT_S)
            self.tell(b"\n")
