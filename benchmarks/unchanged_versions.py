"""Runs the command line of one version of the package."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

RUN = Path("runs", "run")
"""The run directory, relative to the working directory of a launch."""
_SECRET = "correct horse battery staple"
_TIMEOUT_S = 900.0


class RunError(Exception):
    """A run has failed, or has not done what its case requires."""


@dataclass(frozen=True)
class Version:
    """The environment in which commands run one source tree. Create it with `start`."""

    environment: dict[str, str]

    def launch(self, home: Path, *arguments: str) -> None:
        """Train to the end in the working directory `home`."""
        with self.launched(home, *arguments) as process:
            try:
                code = process.wait(_TIMEOUT_S)
            except subprocess.TimeoutExpired:
                raise RunError(f"the launch hangs:\n{_output(home)}") from None
        if code:
            raise RunError(f"the launch ended with code {code}:\n{_output(home)}")

    @contextlib.contextmanager
    def launched(self, home: Path, *arguments: str) -> Iterator[subprocess.Popen[bytes]]:
        """Train during the block."""
        home.mkdir(parents=True, exist_ok=True)
        command = _command("launch", *arguments, f"out={RUN.parent}", f"name={RUN.name}", "--quiet")
        with (home / "output.txt").open("wb") as output:
            process = subprocess.Popen(
                command,
                cwd=home,
                env=self.environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )
        try:
            yield process
        finally:
            process.terminate()
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(60)
            process.kill()
            process.wait()

    def wait_for_upload(self, process: subprocess.Popen[bytes], folder: Path, step: int) -> None:
        """Wait until `status` says that a run could resume from `step` in this folder of a bucket."""
        deadline_s = time.monotonic() + _TIMEOUT_S
        while process.poll() is None and time.monotonic() < deadline_s:
            time.sleep(1)
            command = _command("status", str(folder), "--json")
            answer = subprocess.run(command, env=self.environment, capture_output=True, check=False).stdout
            if (json.loads(answer or "{}").get("checkpoint") or {}).get("step") == step:
                return
        raise RunError(f"step {step} has not reached the bucket")


@contextlib.contextmanager
def start(source: Path, *, cold: bool) -> Iterator[Version]:
    """Provide the version in the directory `source`.

    Imports are most of the cost of a short run. Unless `cold`, processes are therefore forked from that tree's own
    `tests.warm` server, if it has one.
    """
    environment = os.environ | {
        "PYTHONPATH": str(source),
        "DS_ACCELERATOR": "cpu",
        "OMP_NUM_THREADS": "1",
        "MOE_FRAGMENT_SECRET": _SECRET,
    }
    environment.pop("TESTS_WARM_SERVER", None)
    site = source / "tests" / "warm" / "site"
    if cold or not site.is_dir():
        yield Version(environment)
        return
    with tempfile.TemporaryDirectory(prefix="warm-") as directory:
        address = f"{directory}/server"
        command = [sys.executable, "-m", "tests.warm.server", address]
        # The server exits when its standard input closes.
        with subprocess.Popen(
            command, cwd=source, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE
        ) as server:
            assert server.stdout is not None
            if not server.stdout.readline():
                raise RunError(f"the fork server of {source} did not start; pass --cold")
            warm = {"PYTHONPATH": f"{site}{os.pathsep}{source}", "TESTS_WARM_SERVER": address}
            yield Version(environment | warm)


def _command(*arguments: str) -> list[str]:
    return [sys.executable, "-m", "moe_fragment.cli", *arguments]


def _output(home: Path) -> str:
    return (home / "output.txt").read_text(errors="replace")[-3000:]
