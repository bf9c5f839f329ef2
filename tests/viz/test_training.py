"""Tests for the `Training` widget: progress, errors, and shutdown with its kernel."""

from __future__ import annotations

import contextlib
import html
import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest
import yaml
from jupyter_client.manager import KernelManager

from moe_fragment.observe import RunLog, RunLogError
from moe_fragment.settings.epochs import total_steps
from moe_fragment.settings.recipe import Recipe
from moe_fragment.viz import Training, ViewError
from tests.fleet.commands import RUN_S, processes_in, until
from tests.patience import scale_timeout
from tests.train.runs import ROOT, recipe_for

pytestmark = pytest.mark.usefixtures("warm_starts")

SHUTDOWN_S = 15.0
"""Seconds within which a fleet must exit after its kernel does."""
BEGIN = "from moe_fragment.viz import Training; training = Training('long.yaml').start()"


def write(home: Path, name: str, **train: Any) -> Path:
    """Write a recipe with two single-process clusters."""
    path = home / f"{name}.yaml"
    path.write_text(yaml.safe_dump(recipe_for(home, name=name, sizes=(1, 1), **train)))
    return path


@pytest.fixture
def kernel(tmp_path: Path) -> Iterator[KernelManager]:
    """Start a Jupyter kernel in `tmp_path`, and clean up its processes afterwards."""
    manager = KernelManager(kernel_name="python3")
    manager.start_kernel(cwd=str(tmp_path), env={**os.environ, "OMP_NUM_THREADS": "1"})
    yield manager
    manager.shutdown_kernel(now=True)
    for process in processes_in(tmp_path):
        with contextlib.suppress(psutil.Error):
            process.kill()


def run(kernel: KernelManager, code: str) -> None:
    """Execute a cell, which must succeed."""
    client = kernel.blocking_client()
    client.start_channels()
    try:
        client.wait_for_ready(scale_timeout(RUN_S))
        reply = client.execute_interactive(code, timeout=scale_timeout(RUN_S), output_hook=lambda _: None)
        assert reply["content"]["status"] == "ok", reply["content"]
    finally:
        client.stop_channels()


def launches(home: Path, recipe: str = "") -> list[psutil.Process]:
    """Return the `moe-fragment launch` processes in `home`, optionally for one recipe only."""
    commands = {one: one.cmdline() for one in processes_in(home)}
    return [one for one, words in commands.items() if "moe_fragment.cli" in words and recipe in (*words, "")]


def last_step(run: Path) -> int:
    """The last step of the run, 0 before the first."""
    try:
        return int(RunLog(run).step_numbers[-1])
    except RunLogError, IndexError:
        return 0


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_a_fleet_ends_with_its_kernel(kernel: KernelManager, tmp_path: Path) -> None:
    """After a kernel restart, kill or shutdown, only the run with `keep=True` survives."""
    write(tmp_path, "long", steps=100_000, checkpoint_every=2)
    write(tmp_path, "kept", steps=100_000)

    def describe() -> str:
        return str([(one.pid, one.cmdline()) for one in processes_in(tmp_path)])

    run(kernel, BEGIN)
    until(lambda: last_step(tmp_path / "long") >= 4, RUN_S, describe)
    fleet = [one.pid for one in processes_in(tmp_path) if one.pid != kernel.provisioner.pid]
    assert len(fleet) >= 5  # the launch, a launcher and a rank for each cluster
    kernel.restart_kernel()
    until(lambda: not any(map(psutil.pid_exists, fleet)), SHUTDOWN_S, describe)

    before = last_step(tmp_path / "long")
    run(kernel, BEGIN)
    until(lambda: last_step(tmp_path / "long") > before, RUN_S, describe)
    assert "resumed" in set(RunLog(tmp_path / "long").events["kind"])
    run(kernel, BEGIN.replace("long.yaml'", "kept.yaml', keep=True"))
    (kept,) = until(lambda: launches(tmp_path, "kept.yaml"), SHUTDOWN_S, describe)
    (long,) = launches(tmp_path, "long.yaml")
    fleet = [one.pid for one in (long, *long.children(recursive=True))]
    killed = kernel.provisioner.process
    killed.kill()  # not reaped: a zombie must not be mistaken for a live kernel
    until(lambda: not any(map(psutil.pid_exists, fleet)), SHUTDOWN_S, describe)
    assert kept.is_running()
    kept.terminate()
    until(lambda: not processes_in(tmp_path), SHUTDOWN_S, describe)

    killed.wait()
    kernel.start_kernel(cwd=str(tmp_path))
    run(kernel, BEGIN)
    until(lambda: launches(tmp_path), SHUTDOWN_S, describe)
    kernel.shutdown_kernel()
    until(lambda: not processes_in(tmp_path), SHUTDOWN_S, describe)


@pytest.mark.timeout(400)
@pytest.mark.slow
def test_progress_stop_and_resume(tmp_path: Path) -> None:
    recipe = write(tmp_path, "short", steps=40, checkpoint_every=1)
    training = Training(recipe)
    assert training.run_dir == tmp_path / "short"
    started = time.monotonic()
    assert training.start() is training
    assert time.monotonic() - started < scale_timeout(1.0)
    assert training.running
    assert training.status.startswith("starting 2 clusters")
    until(lambda: "tokens/s" in training.status, RUN_S, lambda: training.status)
    assert training.status.startswith("step ")
    assert " of 40, loss " in training.status
    training.wait_for_step(2)
    assert last_step(training.run_dir) >= 2
    assert psutil.Process(training.pid).ppid() == os.getpid()
    training.stop()
    assert not training.running
    with pytest.raises(ViewError, match="run short is not running: stopped; "):
        _ = training.pid
    with pytest.raises(ViewError, match="run short did not reach step 40: stopped; "):
        training.wait_for_step(40)
    assert training.status == "stopped; start resumes from the last checkpoint, if there is one"
    with pytest.raises(ViewError, match="run short: stopped; "):
        training.wait()
    stopped_at = last_step(training.run_dir)
    assert 0 < stopped_at < 40
    outcome = training.start().wait(scale_timeout(RUN_S))
    assert outcome["steps"] == 40
    training.wait_for_step(40)
    assert outcome["clusters"] == ["ada", "bob"]
    assert Path(outcome["run_dir"]) == training.run_dir
    assert training.status.startswith(f"complete: 40 steps, loss {outcome['final_loss']:.3f}")
    resumed = RunLog(training.run_dir).events.query("kind == 'resumed'")
    assert len(resumed) == 2
    assert resumed["step"].min() >= stopped_at - 1


@pytest.mark.timeout(120)
@pytest.mark.slow
def test_invalid_recipe_shows_an_error(tmp_path: Path) -> None:
    recipe = write(tmp_path, "bad")
    training = Training(recipe, "train.stepz=3")
    with pytest.raises(ViewError, match="run bad was not started"):
        training.wait()
    training.start()
    with pytest.raises(ViewError, match="run bad is still training after 0 s"):
        training.wait(0.0)
    message = f"{recipe}: train.stepz: unknown field, did you mean 'steps'?"
    with pytest.raises(ViewError) as caught:
        training.wait()
    assert str(caught.value) == training.error == training.status == message
    shown = training.children[-1].value
    assert html.escape(message) in shown
    assert "overflow-wrap: anywhere" in shown, "it has a path, which is long"
    assert "color:" not in shown.replace("-color:", ""), "letters are those of the theme"
    for words, part in (
        ((tmp_path / "none.yaml",), "none.yaml: no such file"),
        ((recipe, "name="), "the recipe needs a `name` field"),
        ((recipe, "nonsense"), "override 'nonsense': expected section.field=value"),
        ((recipe, "topology=none.yaml"), "none.yaml: no such file"),
    ):
        with pytest.raises(ViewError, match=part):
            Training(*words)


@pytest.mark.parametrize(
    "overrides",
    [
        (),
        ("name=other", "out=elsewhere"),
        (
            "out=~/there",
            "topology.links=[{between: [alpha, beta], bandwidth: 1 Gbit/s, rtt: 5 ms}]",
            "deepspeed.clusters={}",
        ),
    ],
)
@pytest.mark.slow
def test_run_dir_matches_the_recipe(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, overrides: tuple[str, ...]
) -> None:
    recipe = ROOT / "recipes" / "demo.yaml"
    monkeypatch.chdir(tmp_path)
    assert Training(recipe, *overrides).run_dir == tmp_path / Recipe.load(recipe, overrides).run_directory


@pytest.mark.slow
def test_progress_shows_the_steps_derived_from_epochs(tmp_path: Path) -> None:
    recipe = recipe_for(tmp_path, sizes=(1, 1), epochs=10)
    del recipe["train"]["steps"]
    path = tmp_path / "epochs.yaml"
    path.write_text(yaml.safe_dump(recipe))
    training = Training(path).start()
    try:
        until(lambda: training.status.startswith("step"), RUN_S, lambda: training.status)
        steps = total_steps(Recipe.load(path))
        assert steps > 1000
        assert f" of {steps}," in training.status
    finally:
        training.stop()
