"""Waits for a Jupyter server that a test has started."""

from __future__ import annotations

import json
import socket
import subprocess
import time
from pathlib import Path
from urllib.parse import urlsplit

from tests.patience import scale_timeout

_START_S = 60.0


def wait_for_server(process: subprocess.Popen, runtime: Path, log: Path) -> tuple[str, str]:
    """Return the server's URL and token once it accepts connections.

    The server writes its address to the `runtime` directory before it listens.
    """
    deadline = time.monotonic() + scale_timeout(_START_S)
    while time.monotonic() < deadline and process.poll() is None:
        for path in runtime.glob("jpserver-*.json"):
            try:
                info = json.loads(path.read_text())
            except ValueError:
                continue  # half-written
            address = urlsplit(info["url"])
            try:
                socket.create_connection((address.hostname, address.port)).close()
            except ConnectionRefusedError:
                continue
            return info["url"], info["token"]
        time.sleep(0.1)
    raise RuntimeError(f"JupyterLab did not start:\n{log.read_text()[-2000:]}")
