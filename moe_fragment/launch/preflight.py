"""What a launch needs torch for, done by processes beside it, so that it stays small itself however long it lives."""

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

from moe_fragment.coordination import fleet_secret
from moe_fragment.launch.processes import environment, free_port
from moe_fragment.schema import ConfigError
from moe_fragment.settings.fabric import FabricConfig
from moe_fragment.topology import Cluster

_LOOK_S = 0.5
_GRACE_S = 5.0
_CLEANS_UP_S = 60.0
"""The same for one that has files to remove from a store."""
_REPLACED = 3
"""How many coordinators may die within `_SHORTLY_S` and be replaced."""
_SHORTLY_S = 60.0


class LaunchError(RuntimeError):
    """What was started ended badly; the message names it and shows the end of its log."""


def accept(recipe: Path, overrides: Sequence[str], meanwhile: Callable[[], None] | None = None) -> int:
    """Have the model and its placement checked, which takes some seconds.

    Args:
        recipe: path of the file.
        overrides: changes to it.
        meanwhile: called now and then.

    Returns:
        how many GPUs this machine has.

    Raises:
        ConfigError: they cannot be; one sentence that names the file, the field and what was expected.
    """
    with subprocess.Popen(
        [sys.executable, "-m", "moe_fragment.train.preflight.validate", str(recipe), *overrides],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env=environment(),
    ) as asked:
        try:
            while True:
                if meanwhile is not None:
                    meanwhile()
                with contextlib.suppress(subprocess.TimeoutExpired):
                    out, err = asked.communicate(timeout=_LOOK_S)
                    break
        except BaseException:
            asked.kill()
            raise
    if asked.returncode == 2 and err.strip():
        raise ConfigError(err.strip().splitlines()[-1])
    if asked.returncode:
        raise LaunchError(f"{recipe} could not be checked (code {asked.returncode}):\n{err.strip()}")
    gpus: int = json.loads(out.splitlines()[-1])["gpus"]
    return gpus


class CoordinatorProcess:
    """The coordinator of one start of a fleet; another takes its place when it dies.

    It ends when its standard input does, so also with a launch that was killed. Gateways call the next one by
    themselves, at the same address, and tell it what it has to know.

    Args:
        clusters: how many there are.
        config: its time-outs.
        host: name or address under which the clusters reach this machine.
        port: 0 for a free one.
        store: folder of the run in the store through which its clusters talk, if they do.
        there: a cluster on whose first host it runs instead; see `lend`.
    """

    def __init__(
        self,
        clusters: int,
        config: FabricConfig,
        *,
        host: str = "localhost",
        port: int = 0,
        store: str | None = None,
        there: Cluster | None = None,
    ) -> None:
        if store is None:
            place = str(port or free_port())
            self.address = f"{host}:{place}"
        else:  # a folder of its own: nobody has to find out that an earlier start has ended
            self.address = place = f"{store}/{secrets.token_hex(8)}"
        self._grace_s = _GRACE_S if store is None else _CLEANS_UP_S
        self.secret = fleet_secret() or secrets.token_hex(16)
        """Of the fleet, for its ranks."""
        program = ["moe_fragment.coordination"]
        if there is not None:
            program = ["moe_fragment.launch.remote.coordinator", json.dumps(there.write())]
        self._words = [*program, str(clusters), place, str(config.heartbeat_timeout_s), host]
        self._died_at_s: list[float] = []
        self._begin()

    def _begin(self) -> None:
        self._said = tempfile.TemporaryFile()  # noqa: SIM115 (`close` closes it)
        self._process = subprocess.Popen(
            [sys.executable, "-m", *self._words],
            stdin=subprocess.PIPE,
            stdout=self._said,
            stderr=subprocess.STDOUT,
            env=environment(secret=self.secret),
            start_new_session=True,  # Ctrl-C is for the launch, which ends clusters first
        )

    def check(self) -> str:
        """Look whether the coordinator still runs, and start another if it does not.

        Returns:
            what happened, a sentence; empty while it runs.

        Raises:
            LaunchError: it has ended too often, and why.
        """
        if self._process.poll() is None:
            return ""
        how = f"the coordinator ended with code {self._process.returncode}"
        self._said.seek(0)
        said = self._said.read().decode(errors="replace").strip().splitlines()
        if said and self._process.returncode > 0:  # who is killed has not said why
            how += f": {said[-1]}"
        now_s = time.monotonic()
        self._died_at_s = [at_s for at_s in self._died_at_s if now_s - at_s < _SHORTLY_S] + [now_s]
        if len(self._died_at_s) > _REPLACED:
            raise LaunchError(how)
        self.close()
        self._begin()
        return f"{how}; it is started again"

    def stop(self) -> None:
        """Have all clusters save where they are and end."""
        assert self._process.stdin is not None
        with contextlib.suppress(OSError):  # if it has died, the next one does not know
            self._process.stdin.write(b"stop\n")
            self._process.stdin.flush()

    def close(self) -> None:
        """End the coordinator."""
        assert self._process.stdin is not None
        self._process.stdin.close()
        try:
            self._process.wait(self._grace_s)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        self._said.close()
