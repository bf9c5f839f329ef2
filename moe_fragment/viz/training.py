"""A training run started from a notebook, whose kernel stays free and whose end is also the end of the run.

A cell that blocks the kernel freezes every control, and the ranks of a fleet need processes of their own anyway: so the
run is a `moe-fragment launch` beside the kernel, and a thread reads from its run log how far it is.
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
from moe_fragment.settings.epochs import recorded_steps
from moe_fragment.settings.files import inline_files
from moe_fragment.shipped import find
from moe_fragment.topology import Topology
from moe_fragment.units import format_duration
from moe_fragment.viz.data.progress import Followed
from moe_fragment.viz.data.throughput import now
from moe_fragment.viz.errors import ViewError, sentences
from moe_fragment.viz.views.notices import notice
from moe_fragment.viz.views.static_fallback import Still

_LOOK_S = 0.35
_GRACE_S = 20.0
"""How long a launch may take to end its fleet; it kills hard after half of that."""
_AGAIN_S = 3.0
_SPEAKER = "moe-fragment: "
"""What the command writes before each sentence for people."""


class Training(widgets.VBox):
    """Runs a recipe's fleet on this machine, with a progress bar and buttons to start and stop it.

    The same recipe started again goes on from its last checkpoint, and a complete one has its outcome at once. The run
    ends within seconds of this process, also of a killed one.

    Args:
        recipe: the file, or the name of a shipped one such as `demo`; what it does not name relative to itself is
            relative to the working directory.
        overrides: changes to it, `section.field=value`.
        keep: let the run go on when this process ends.

    Raises:
        ViewError: the recipe cannot be read, or has no name.
    """

    def __init__(self, recipe: str | Path, *overrides: str, keep: bool = False) -> None:
        self.recipe, self.overrides, self.keep = Path(recipe), overrides, keep
        self._home = Path.cwd()
        with sentences():
            written = _read(self.recipe, overrides)
        self.name = written.name
        self.run_dir: Path = self._home / Path(written.out).expanduser() / self.name
        """Where the run is, or will be."""
        self.error: str | None = None
        """What the launch said when it failed."""
        self._clusters, self._steps = written.clusters, written.steps
        self._outcome: dict[str, Any] | None = None
        self._process: subprocess.Popen[bytes] | None = None
        self._thread: threading.Thread | None = None
        self._stopping = False
        self._step = 0
        """The last one of this start that all who took part have recorded."""
        self._still: Still | None = None
        self._bar = widgets.IntProgress(0, 0, max(1, self._steps), layout={"width": "300px"})
        self._start = widgets.Button(description="start", icon="play", layout={"width": "90px"})
        self._stop = widgets.Button(description="stop", icon="stop", disabled=True, layout={"width": "90px"})
        self._status = "not started"
        self._text = widgets.HTML(notice(self._status), layout={"width": "100%"})
        self._start.on_click(lambda _: self.start())
        self._stop.on_click(lambda _: self._end())
        row = [widgets.Label(self.name, layout={"flex": "0 0 auto"}), self._bar, self._start, self._stop]
        super().__init__([widgets.HBox(row, layout={"flex_flow": "row wrap"}), self._text])
        self.add_class("moe-fragment-training")

    def _ipython_display_(self) -> None:
        self._still = Still(self, lambda: Pretty(f"run {self.name}: {self.status}"))

    @property
    def running(self) -> bool:
        """Whether the launch is running."""
        return self._thread is not None and self._thread.is_alive()

    @property
    def pid(self) -> int:
        """Process id of the launch, whose descendants are the fleet.

        Raises:
            ViewError: it is not running.
        """
        if self._process is None or not self.running:
            raise ViewError(f"run {self.name} is not running: {self.status}")
        return self._process.pid

    @property
    def status(self) -> str:
        """How far it is, as a person reads it."""
        return self._status

    def start(self) -> Training:
        """Begin, or go on; returns at once. Nothing happens while it is running."""
        if self.running:
            return self
        self.error, self._outcome, self._stopping, self._step = None, None, False, 0
        owner = [] if self.keep else ["--end-with", str(os.getpid())]
        words = [str(self.recipe), *self.overrides, "--json", "--quiet", *owner]
        out, err = tempfile.TemporaryFile(), tempfile.TemporaryFile()  # noqa: SIM115 (the thread closes them)
        # A session of its own: whoever interrupts a cell means the cell.
        self._process = subprocess.Popen(
            [sys.executable, "-m", "moe_fragment.cli", "launch", *words],
            stdin=subprocess.DEVNULL,
            stdout=out,
            stderr=err,
            cwd=self._home,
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
        """End the run and wait until it has ended; started again it goes on from its last checkpoint."""
        if self._thread is None or self._process is None or not self.running:
            return
        self._end()
        self._thread.join(_GRACE_S)
        if self._process.poll() is None:
            self._process.kill()  # its ranks notice
            self._thread.join()

    def wait(self, timeout_s: float | None = None) -> dict[str, Any]:
        """Block this cell until the run is complete.

        Args:
            timeout_s: None to wait as long as it takes.

        Returns:
            what `moe-fragment launch --json` prints: run_dir, steps, tokens, final_loss, eval_loss, wan_bytes by
            channel, clusters, emulated.

        Raises:
            ViewError: it failed, was stopped, was never started, or takes longer.
        """
        if self._thread is None:
            raise ViewError(f"run {self.name} was not started; call start() first")
        self._thread.join(timeout_s)
        if self.running:
            raise ViewError(
                f"run {self.name} is not complete after {timeout_s:g} s and goes on: {self.status}"
            )
        if self._outcome is None:
            raise ViewError(self.error or f"run {self.name}: {self.status}")
        return self._outcome

    def reach(self, step: int) -> None:
        """Block this cell until the run has done that step.

        Raises:
            ViewError: it ended before, or was never started.
        """
        while self._step < step:
            if not self.running:
                raise ViewError(f"run {self.name} did not reach step {step}: {self.status}")
            time.sleep(_LOOK_S)

    @property
    def _fleet(self) -> str:
        return "1 cluster" if self._clusters == 1 else f"{self._clusters} clusters"

    def _end(self) -> None:
        self._stopping = True
        self._stop.disabled = True
        if self._process is not None and self._process.poll() is None:
            self._process.terminate()

    def _watch(self, process: subprocess.Popen[bytes], out: IO[bytes], err: IO[bytes]) -> None:
        """The thread: shows how far the run is until the launch has ended, and then how it ended."""
        born, run = time.time(), Followed(self.run_dir)
        while process.poll() is None:
            # Not there yet, or taken away, or half-written: none of that ends the run.
            with contextlib.suppress(Exception):
                run.look()
            self._progress(run, born)
            time.sleep(_LOOK_S)
        with out, err:
            self._ended(process.returncode, _text(out), _text(err))

    def _progress(self, run: Followed, born: float) -> None:
        at = now(run)
        if self._stopping:
            self._show("stopping")
        elif at is None or at.time < born:
            self._show(f"starting {self._fleet} ({format_duration(round(time.time() - born))})")
        else:
            steps = self._steps or recorded_steps(self.run_dir.glob("*"))
            self._bar.max = max(1, steps)
            self._bar.value = self._step = at.step
            told = f"step {at.step} of {steps}{at.without}, loss {at.loss:.3f}"
            if not math.isnan(at.step_s):
                left = format_duration(round(at.step_s * (steps - at.step)))
                told += f", {at.tokens_per_s:,.0f} tokens/s, {left} left"
            self._show(told)

    def _ended(self, code: int, out: str, err: str) -> None:
        if code == 0:
            self._outcome = json.loads(out)
            self._step = self._outcome["steps"]
            self._bar.value, self._bar.bar_style = self._bar.max, "success"
            self._show(_story(self._outcome))
        elif self._stopping:
            self._bar.bar_style = "warning"
            self._show("stopped; start goes on from the last checkpoint, if there is one")
        else:
            self.error = _sentence(code, err)
            self._bar.bar_style = "danger"
            self._show(self.error, trouble=True)
        self._buttons(running=False)
        again = threading.Timer(_AGAIN_S, self._repeat)
        again.daemon = True
        again.start()
        if self._still is not None:
            self._still.renew()

    def _repeat(self) -> None:
        """Say once more how it ended: on a busy machine a message may never arrive, and after the last none follows."""
        for part in (self._bar, self._text, self._start, self._stop):
            part.send_state()

    def _show(self, text: str, *, trouble: bool = False) -> None:
        self._status = text
        self._text.value = notice(text, trouble=trouble)

    def _buttons(self, *, running: bool) -> None:
        self._start.disabled, self._stop.disabled = running, not running


@dataclass(frozen=True, kw_only=True)
class _RecipeFacts:
    """What a recipe says, as far as it matters before the run begins; the launch checks the rest."""

    name: str
    out: str
    steps: int
    clusters: int


def _read(path: Path, overrides: Sequence[str]) -> _RecipeFacts:
    """A recipe with its overrides.

    Raises:
        ConfigError: there is no such file, it has no name, or its fleet cannot be read.
    """
    file = find(path, "recipe")
    written = load_yaml(file)
    read = ("name", "out", "train", "topology")
    data: dict[str, Any] = {name: value for name, value in written.items() if name in read}
    inline_files(data, file)
    for override in overrides:
        override_field(data, override)
        inline_files(data, file, base=Path())
    if not data.get("name"):
        raise ConfigError(f"{path}: name: required, but not given")
    train, fleet = data.get("train"), data.get("topology")
    steps = train.get("steps") if isinstance(train, dict) else None
    return _RecipeFacts(
        name=str(data["name"]),
        out=str(data.get("out", "runs")),
        steps=steps if isinstance(steps, int) else 0,
        clusters=len(Topology.from_dict(fleet, where=str(path), within="topology").names) if fleet else 0,
    )


def _text(file: IO[bytes]) -> str:
    file.seek(0)
    return file.read().decode(errors="replace")


def _story(outcome: dict[str, Any]) -> str:
    figures = [("loss", outcome["final_loss"]), ("evaluation loss", outcome["eval_loss"])]
    told = "".join(f", {name} {value:.3f}" for name, value in figures if value is not None)
    return f"complete: {outcome['steps']} steps{told}"


def _sentence(code: int, err: str) -> str:
    """What a launch that failed wrote for people."""
    _, said, sentence = err.rpartition(f"\n{_SPEAKER}" if f"\n{_SPEAKER}" in err else _SPEAKER)
    if said:
        return sentence.strip()
    if code < 0:
        return f"the launch was ended by {signal.Signals(-code).name}"
    return (err.strip().splitlines() or [f"the launch ended with code {code}"])[-1]
