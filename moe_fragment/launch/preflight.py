"""The launcher's helper processes: model validation, which needs torch, and the coordinator."""

from __future__ import annotations

import contextlib
import json
import secrets
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from moe_fragment.coordination.secret import generate_secret, raw_secret
from moe_fragment.launch.processes import environment, free_port
from moe_fragment.launch.startup_phases import write_log
from moe_fragment.schema import ConfigError
from moe_fragment.settings.fabric import FabricConfig
from moe_fragment.topology import Cluster
from moe_fragment.topology.address import join_address

_POLL_S = 0.5
_GRACE_S = 5.0
_STORE_GRACE_S = 60.0
"""Time that a coordinator gets to exit when it must first delete its files from an object store."""
_MAX_RESTARTS = 3
"""Maximum number of coordinator restarts within `_RESTART_WINDOW_S`."""
_RESTART_WINDOW_S = 60.0


class LaunchError(RuntimeError):
    """A launched process failed. The message names the process and quotes the end of its log."""


class UnreachableError(LaunchError):
    """ssh cannot connect to the host of `cluster`, or has lost the connection."""

    def __init__(self, message: str, cluster: str) -> None:
        super().__init__(message)
        self.cluster = cluster


def validate_recipe(
    recipe: Path,
    overrides: Sequence[str],
    on_poll: Callable[[], None] | None = None,
    say: Callable[[str], None] = write_log,
) -> int:
    """Validate a recipe's model and expert placement in a subprocess, and return the number of GPUs on this machine.

    This takes a few seconds, during which `on_poll` is called periodically. Warnings about memory, idle GPUs and
    slow links are passed to `say`.

    Raises:
        ConfigError: the model or placement is invalid, or the model cannot fit in memory.
    """
    with subprocess.Popen(
        [sys.executable, "-m", "moe_fragment.train.preflight.validate", str(recipe), *overrides],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env=environment(),
    ) as process:
        try:
            while True:
                if on_poll is not None:
                    on_poll()
                with contextlib.suppress(subprocess.TimeoutExpired):
                    out, err = process.communicate(timeout=_POLL_S)
                    break
        except BaseException:
            process.kill()
            raise
    if process.returncode == 2 and err.strip():
        raise ConfigError(err.strip().splitlines()[-1])
    if process.returncode:
        raise LaunchError(
            f"the process that validates {recipe} crashed (exit code {process.returncode}):\n{err.strip()}"
        )
    report = json.loads(out.splitlines()[-1])
    for warning in report["warnings"]:
        say(f"warning: {warning}")
    return int(report["gpus"])


def count_gpus() -> int:
    """Return the number of GPUs that torch sees on this machine, using a subprocess."""
    command = [sys.executable, "-c", "import torch; print(torch.accelerator.device_count())"]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    if result.returncode:
        raise LaunchError(f"torch cannot count the GPUs; run `moe-fragment doctor`:\n{result.stderr.strip()}")
    return int(result.stdout.split()[-1])


class CoordinatorProcess:
    """Runs the fleet's coordinator in a subprocess and restarts it if it dies.

    The coordinator exits when its stdin closes, so it cannot outlive a killed launcher. After a restart, gateways
    reconnect to the same address and restore its state.

    Args:
        clusters: number of clusters in the fleet.
        config: supplies the heartbeat timeout.
        host: name or address at which the clusters reach the coordinator.
        port: TCP port; 0 picks a free one.
        store: the run's folder in the object store, if the clusters communicate through one.
        remote_cluster: run the coordinator on this cluster's first host instead of locally.
    """

    def __init__(
        self,
        clusters: int,
        config: FabricConfig,
        *,
        host: str = "localhost",
        port: int = 0,
        store: str | None = None,
        remote_cluster: Cluster | None = None,
    ) -> None:
        if store is None:
            endpoint = str(port or free_port())
            self.address = join_address(host, endpoint)
        else:  # a fresh folder, so that no cluster has to detect that an earlier attempt has ended
            self.address = endpoint = f"{store}/{secrets.token_hex(8)}"
        self._grace_s = _GRACE_S if store is None else _STORE_GRACE_S
        self.secret = raw_secret() or generate_secret()
        """The shared secret with which the fleet's ranks authenticate."""
        program = ["moe_fragment.coordination"]
        if remote_cluster is not None:
            program = ["moe_fragment.launch.remote.coordinator", json.dumps(remote_cluster.write())]
        self._arguments = [*program, str(clusters), endpoint, str(config.heartbeat_timeout_s), host]
        self._died_at_s: list[float] = []
        self._start()

    def _start(self) -> None:
        self._output = tempfile.TemporaryFile()  # noqa: SIM115 (`close` closes it)
        self._process = subprocess.Popen(
            [sys.executable, "-m", *self._arguments],
            stdin=subprocess.PIPE,
            stdout=self._output,
            stderr=subprocess.STDOUT,
            env=environment(secret=self.secret),
            start_new_session=True,  # only the launcher gets Ctrl-C, and it stops the clusters first
        )

    def check(self) -> str:
        """Restart the coordinator if it has died. Return a message about the restart, or an empty string.

        Raises:
            LaunchError: the coordinator has died too often.
        """
        if self._process.poll() is None:
            return ""
        message = f"the coordinator ended with code {self._process.returncode}"
        self._output.seek(0)
        lines = self._output.read().decode(errors="replace").strip().splitlines()
        if lines and self._process.returncode > 0:  # the output of a killed process gives no cause
            message += f": {lines[-1]}"
        now_s = time.monotonic()
        self._died_at_s = [at_s for at_s in self._died_at_s if now_s - at_s < _RESTART_WINDOW_S] + [now_s]
        if len(self._died_at_s) > _MAX_RESTARTS:
            raise LaunchError(message)
        self.close()
        self._start()
        return f"{message}; restarting it"

    def stop(self) -> None:
        """Tell all clusters to checkpoint and exit."""
        assert self._process.stdin is not None
        with contextlib.suppress(OSError):  # the request is lost if the coordinator has died
            self._process.stdin.write(b"stop\n")
            self._process.stdin.flush()

    def close(self) -> None:
        """Shut down the coordinator process, killing it if it does not exit in time."""
        assert self._process.stdin is not None
        self._process.stdin.close()
        try:
            self._process.wait(self._grace_s)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        self._output.close()
