"""Run a platform's command line tool."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Mapping, Sequence
from typing import Literal

from moe_fragment.schema import ConfigError

JobState = Literal["absent", "active", "cancelling", "ended"]
"""An `active` job is pending, running or recovering. An `ended` one holds no machines, but has objects to delete."""
QUERY_TIMEOUT_S = 300.0
_STDERR = 2
_ERROR_LINES = 5
_INSTALLATION = {
    "sky": "install SkyPilot, as with `uv tool install --with pip 'skypilot[aws,gcp]'`, and run `sky check`",
    "kubectl": "install it, and configure it for your Kubernetes cluster",
}


class PlatformError(RuntimeError):
    """A job cannot be started, listed or cancelled."""


def run_tool(command: Sequence[str], *, stdin: str = "", timeout_s: float | None = QUERY_TIMEOUT_S) -> str:
    """Run a command and return its standard output.

    Raises:
        ConfigError: the tool is not installed.
        PlatformError: the command has failed. The message ends with the last lines of its output.
    """
    _check_installed(command[0])
    try:
        result = subprocess.run(
            command, input=stdin, capture_output=True, errors="replace", timeout=timeout_s, check=False
        )
    except subprocess.TimeoutExpired:
        raise PlatformError(f"{command[0]} has not answered within {timeout_s:g} s") from None
    if result.returncode:
        lines = (result.stderr.strip() or result.stdout.strip()).splitlines()
        reason = "\n".join(lines[-_ERROR_LINES:])
        raise PlatformError(f"{command[0]} exited with {result.returncode}: {reason}")
    return result.stdout


def run_tool_visibly(command: Sequence[str], variables: Mapping[str, str]) -> None:
    """Like `run_tool`, but with additional environment `variables`, and with the tool's progress on standard error."""
    _check_installed(command[0])
    environment = {**os.environ, **variables}
    process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=_STDERR, env=environment)
    try:
        code = process.wait()
    finally:  # an interrupted tool must have stopped before its job is cancelled
        process.kill()
        process.wait()
    if code:
        raise PlatformError(f"{command[0]} exited with {code}; its output above has the reason")


def _check_installed(tool: str) -> None:
    if shutil.which(tool) is None:
        raise ConfigError(f"`{tool}` is not on PATH; {_INSTALLATION[tool]}")
