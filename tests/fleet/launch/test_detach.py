"""Launches that detach from their terminal."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from moe_fragment.run_directory import saved_steps
from tests.fleet.commands import Command, no_leaked_processes
from tests.fleet.launch.test_launch import losses, write
from tests.fleet.recovery.test_cluster_loss import wait_for


@pytest.fixture
def home(tmp_path: Path) -> Iterator[Path]:
    with no_leaked_processes(tmp_path):
        yield tmp_path


@pytest.mark.timeout(180)
def test_detached_run_can_be_inspected_and_stopped(home: Path) -> None:
    recipe = write(home, "long", sizes=(1, 1), steps=100_000, checkpoint_every=0, eval_every=0)

    def launch(*words: object) -> Command:
        return Command(home, "moe-fragment", "launch", recipe, *words)

    begun = launch("--detach", "--json")
    assert begun.wait() == 0, begun.output
    assert begun.json["log"] == str(home / "long" / "launch.log")

    looks = launch()
    wait_for(looks, lambda: "long: step " in looks.output)
    assert f"already running (process {begun.json['process']})" in looks.output
    before = len(losses(home, "long")["ada"])
    looks.process.send_signal(signal.SIGINT)
    assert looks.wait() == 0, looks.output
    assert looks.output.endswith("run long keeps running\n")

    for words, message in (
        (("--detach",), "run long is already running"),
        (("train.steps=9",), "another run is writing here"),
    ):
        refused = launch(*words)
        assert refused.wait() == 2
        assert message in refused.output

    ended = launch("--stop")
    assert ended.wait() == 0, ended.output
    (last,) = saved_steps(home / "long" / "ada")
    assert last == len(losses(home, "long")["ada"]) > before
    assert launch("--stop").wait() == 2


@pytest.mark.timeout(60)
def test_immediate_failure_is_reported(home: Path) -> None:
    recipe = write(home, "wrong", sizes=(1, 1))
    begun = Command(home, "moe-fragment", "launch", recipe, "--detach", "model.architecture=none")
    assert begun.wait() == 1
    assert "'none' is not a model type of transformers" in begun.output
