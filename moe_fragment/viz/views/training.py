"""A notebook widget that launches and monitors a training run without blocking the kernel.

A blocking cell would freeze all widgets, and the ranks need their own processes anyway. The run is therefore a
`moe-fragment launch` subprocess, and a thread polls its log for progress.
"""

from __future__ import annotations

import contextlib
import json
import math
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any

import ipywidgets as widgets
from IPython.display import Pretty

from moe_fragment.schema import ConfigError, load_yaml, override_field
from moe_fragment.settings.files import inline_files
from moe_fragment.shipped import find
from moe_fragment.topology import Topology
from moe_fragment.units import format_duration
from moe_fragment.viz.data.progress import RunTracker
from moe_fragment.viz.data.throughput import current_status, total_steps
from moe_fragment.viz.errors import ViewError, user_errors
from moe_fragment.viz.views.notices import notice
from moe_fragment.viz.views.static_fallback import StaticFallback

_POLL_S = 0.35
_GRACE_S = 20.0
"""Seconds to wait for the launcher to shut down. The launcher kills its ranks after half this time."""
_RESEND_S = 3.0
_ERROR_PREFIX = "moe-fragment: "
"""The prefix with which the command line tool prints error messages."""


class Training(widgets.VBox):
    """Trains a recipe on this machine, with a progress bar and start and stop buttons.

    Starting the same recipe again resumes from its last checkpoint, or returns immediately if the run is complete. The
    run stops within seconds after this process exits or is killed.

    Args:
        recipe: a recipe file, or the name of a bundled recipe such as `demo`. Script and configuration files that the
            recipe names are relative to its directory. Other paths, such as `out`, use the working directory.
        overrides: recipe overrides of the form `section.field=value`.
        keep: whether training continues after this process exits.

    Raises:
        ViewError: if the recipe is unreadable or has no name.
    """

    def __init__(self, recipe: str | Path, *overrides: str, keep: bool = False) -> None:
        self.recipe, self.overrides, self.keep = Path(recipe), overrides, keep
        self._cwd = Path.cwd()
        with user_errors():
            config = _read(self.recipe, overrides)
        self.name = config.name
        self.run_dir: Path = self._cwd / Path(config.out).expanduser() / self.name
        """The run directory, which may not exist yet."""
        self.error: str | None = None
        """The launcher's error message if the run failed."""
        self._clusters, self._steps = config.clusters, config.steps
        self._outcome: dict[str, Any] | None = None
        self._process: subprocess.Popen[bytes] | None = None
        self._thread: threading.Thread | None = None
        self._stopping = False
        self._step = 0
        """The last step that all participating clusters have logged since the run was last started."""
        self._fallback: StaticFallback | None = None
        self._bar = widgets.IntProgress(0, 0, max(1, self._steps), layout={"width": "300px"})
        self._start = widgets.Button(description="start", icon="play", layout={"width": "90px"})
        self._stop = widgets.Button(description="stop", icon="stop", disabled=True, layout={"width": "90px"})
        self._status = "not started"
        self._text = widgets.HTML(notice(self._status), layout={"width": "100%"})
        self._start.on_click(lambda _: self.start())
        self._stop.on_click(lambda _: self._request_stop())
        row = [widgets.Label(self.name, layout={"flex": "0 0 auto"}), self._bar, self._start, self._stop]
        super().__init__([widgets.HBox(row, layout={"flex_flow": "row wrap"}), self._text])
        self.add_class("moe-fragment-training")

    def _ipython_display_(self) -> None:
        self._fallback = StaticFallback(self, lambda: Pretty(f"run {self.name}: {self.status}"))

    @property
    def running(self) -> bool:
        """Whether the launcher subprocess is running."""
        return self._thread is not None and self._thread.is_alive()

    @property
    def pid(self) -> int:
        """The process id of the launcher, from which all ranks descend. Raises ViewError if it is not running."""
        if self._process is None or not self.running:
            raise ViewError(f"run {self.name} is not running: {self.status}")
        return self._process.pid

    @property
    def status(self) -> str:
        """The progress message shown below the progress bar."""
        return self._status

    def start(self) -> Training:
        """Start or resume training in the background. Do nothing if the run is already training."""
        if self.running:
            return self
        self.error, self._outcome, self._stopping, self._step = None, None, False, 0
        owner = [] if self.keep else ["--end-with", str(os.getpid())]
        arguments = [str(self.recipe), *self.overrides, "--json", "--quiet", *owner]
        out, err = tempfile.TemporaryFile(), tempfile.TemporaryFile()  # noqa: SIM115 (the thread closes them)
        # Use a new session, so that interrupting a cell does not stop the run.
        self._process = subprocess.Popen(
            [sys.executable, "-m", "moe_fragment.cli", "launch", *arguments],
            stdin=subprocess.DEVNULL,
            stdout=out,
            stderr=err,
            cwd=self._cwd,
            start_new_session=True,
        )
        self._bar.bar_style = "info"
        self._show(f"starting {self._fleet}")
        self._buttons(running=True)
        self._thread = threading.Thread(
            target=self._watch, args=(self._process, out, err), name="moe-fragment-training", daemon=True
        )
        self._thread.start()
        return self

    def stop(self) -> None:
        """Stop training and wait for the processes to exit. `start` resumes from the last checkpoint."""
        if self._thread is None or self._process is None or not self.running:
            return
        self._request_stop()
        self._thread.join(_GRACE_S)
        if self._process.poll() is None:
            self._process.kill()  # the ranks exit with their launcher
            self._thread.join()

    def wait(self, timeout_s: float | None = None) -> dict[str, Any]:
        """Block until the run is complete and return the output of `moe-fragment launch --json`.

        The keys include run_dir, steps, tokens, final_loss, eval_loss, wan_bytes (by channel), clusters and emulated.

        Raises:
            ViewError: if the run failed, was stopped, was never started, or is still training after `timeout_s`.
        """
        if self._thread is None:
            raise ViewError(f"run {self.name} was not started; call start() first")
        self._thread.join(timeout_s)
        if self.running:
            raise ViewError(f"run {self.name} is still training after {timeout_s:g} s: {self.status}")
        if self._outcome is None:
            raise ViewError(self.error or f"run {self.name}: {self.status}")
        return self._outcome

    def wait_for_step(self, step: int) -> None:
        """Block until the run has completed `step`. Raise ViewError if it is not running or ends earlier."""
        while self._step < step:
            if not self.running:
                raise ViewError(f"run {self.name} did not reach step {step}: {self.status}")
            time.sleep(_POLL_S)

    reach = wait_for_step  # backward-compatible alias

    @property
    def _fleet(self) -> str:
        return "1 cluster" if self._clusters == 1 else f"{self._clusters} clusters"

    def _request_stop(self) -> None:
        self._stopping = True
        self._stop.disabled = True
        if self._process is not None and self._process.poll() is None:
            self._process.terminate()

    def _watch(self, process: subprocess.Popen[bytes], out: IO[bytes], err: IO[bytes]) -> None:
        """Update the progress display until the launcher exits, then show the outcome. Runs on a background thread."""
        started, run = time.time(), RunTracker(self.run_dir)
        while process.poll() is None:
            # A missing or partially written log must not stop the monitoring.
            with contextlib.suppress(Exception):
                run.refresh()
            self._progress(run, started)
            time.sleep(_POLL_S)
        with out, err:
            self._on_exit(process.returncode, _text(out), _text(err))

    def _progress(self, run: RunTracker, started: float) -> None:
        status = current_status(run)
        if self._stopping:
            self._show("stopping")
        elif status is None or status.time < started:
            self._show(f"starting {self._fleet} ({format_duration(round(time.time() - started))})")
        else:
            steps = self._steps or total_steps(self.run_dir.glob("*"))
            self._bar.max = max(1, steps)
            self._bar.value = self._step = status.step
            text = f"step {status.step} of {steps}{status.without}, loss {status.loss:.3f}"
            if not math.isnan(status.step_s):
                left = format_duration(round(status.step_s * (steps - status.step)))
                text += f", {status.tokens_per_s:,.0f} tokens/s, {left} left"
            self._show(text)

    def _on_exit(self, code: int, out: str, err: str) -> None:
        if code == 0:
            self._outcome = json.loads(out)
            self._step = self._outcome["steps"]
            self._bar.value, self._bar.bar_style = self._bar.max, "success"
            self._show(_completion_message(self._outcome))
        elif self._stopping:
            self._bar.bar_style = "warning"
            self._show("stopped; start resumes from the last checkpoint, if there is one")
        else:
            self.error = _error_message(code, err)
            self._bar.bar_style = "danger"
            self._show(self.error, trouble=True)
        self._buttons(running=False)
        timer = threading.Timer(_RESEND_S, self._resend_state)
        timer.daemon = True
        timer.start()
        if self._fallback is not None:
            self._fallback.renew()

    def _resend_state(self) -> None:
        """Resend the final widget state to the browser: a message lost under load would otherwise leave it stale."""
        for part in (self._bar, self._text, self._start, self._stop):
            part.send_state()

    def _show(self, text: str, *, trouble: bool = False) -> None:
        self._status = text
        self._text.value = notice(text, trouble=trouble)

    def _buttons(self, *, running: bool) -> None:
        self._start.disabled, self._stop.disabled = running, not running


@dataclass(frozen=True, kw_only=True)
class _RecipeSummary:
    """The recipe fields that the widget needs before the run starts. The launcher validates the rest."""

    name: str
    out: str
    steps: int
    clusters: int


def _read(path: Path, overrides: Sequence[str]) -> _RecipeSummary:
    """Read the run name, output directory, step count and cluster count from a recipe file.

    `overrides` are applied first. Raises ConfigError if the file or its topology is invalid, or the name is missing.
    """
    file = find(path, "recipe")
    config = load_yaml(file)
    read = ("name", "out", "train", "topology")
    data: dict[str, Any] = {name: value for name, value in config.items() if name in read}
    inline_files(data, file)
    for override in overrides:
        override_field(data, override)
        inline_files(data, file, base=Path())
    if not data.get("name"):
        raise ConfigError(f"{path}: the recipe needs a `name` field that names the run")
    train, fleet = data.get("train"), data.get("topology")
    steps = train.get("steps") if isinstance(train, dict) else None
    return _RecipeSummary(
        name=str(data["name"]),
        out=str(data.get("out", "runs")),
        steps=steps if isinstance(steps, int) else 0,
        clusters=len(Topology.from_dict(fleet, where=str(path), within="topology").names) if fleet else 0,
    )


def _text(file: IO[bytes]) -> str:
    file.seek(0)
    return file.read().decode(errors="replace")


def _completion_message(outcome: dict[str, Any]) -> str:
    figures = [("loss", outcome["final_loss"]), ("evaluation loss", outcome["eval_loss"])]
    text = "".join(f", {name} {value:.3f}" for name, value in figures if value is not None)
    return f"complete: {outcome['steps']} steps{text}"


def _error_message(code: int, err: str) -> str:
    """Extract the error message from the stderr and exit code of a failed launcher."""
    _, prefix, message = err.rpartition(
        f"\n{_ERROR_PREFIX}" if f"\n{_ERROR_PREFIX}" in err else _ERROR_PREFIX
    )
    if prefix:
        return message.strip()
    if code < 0:
        return f"the launcher was killed by {signal.Signals(-code).name}"
    return (err.strip().splitlines() or [f"the launcher exited with code {code}"])[-1]
