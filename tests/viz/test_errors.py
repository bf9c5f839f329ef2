"""Tests that views report missing, corrupt and empty runs without a traceback."""

from __future__ import annotations

import json
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest
from IPython.core.interactiveshell import InteractiveShell

from moe_fragment.observe import RunLog, RunLogError
from moe_fragment.viz import CompareView, TrafficView, ViewError
from tests.viz.recorded import Recorded

VIEWS = {"traffic": TrafficView, "compare": lambda run: CompareView([run])}
DAMAGE: dict[str, tuple[Callable[[Path], object], str]] = {
    "missing": (shutil.rmtree, "no such run directory"),
    "empty": (lambda run: [shutil.rmtree(part) for part in run.iterdir()], "holds no run log"),
    "half-written": (lambda run: (run / "ada/schema.json").write_text("{"), "damaged or half-written"),
    "newer": (lambda run: _newer(run / "ada/schema.json"), "schema version 99, but this package reads"),
}
METADATA = {"placement.json": "traffic", "topology.yaml": "traffic", "recipe.yaml": "compare"}


def _newer(schema: Path) -> None:
    schema.write_text(json.dumps({**json.loads(schema.read_text()), "version": 99}))


@pytest.mark.parametrize("view", VIEWS)
@pytest.mark.parametrize("what", DAMAGE)
def test_unreadable_run_raises_view_error(
    what: str, view: str, tmp_path: Path, record: Callable[..., Recorded]
) -> None:
    run = record(tmp_path / "run", clusters=2).write(3)
    damage, message = DAMAGE[what]
    damage(run.home)
    with pytest.raises(ViewError, match=message):
        VIEWS[view](run.home)


@pytest.mark.parametrize("view", VIEWS)
def test_corrupt_line_is_skipped_with_a_warning(
    view: str, tmp_path: Path, record: Callable[..., Recorded], caplog: pytest.LogCaptureFixture
) -> None:
    run = record(tmp_path / "run", clusters=2).write(3)
    with (run.home / "ada" / "metrics.jsonl").open("ab") as file:
        file.write(b"\0\0\n")
    VIEWS[view](run.home)
    assert "metrics.jsonl: skipping corrupt line 4" in caplog.text


@pytest.mark.parametrize(("file", "view"), METADATA.items())
def test_corrupt_metadata_raises_view_error(
    file: str, view: str, tmp_path: Path, record: Callable[..., Recorded]
) -> None:
    run = record(tmp_path / "run", clusters=2).write(3)
    (run.home / "ada" / file).write_text("[")
    with pytest.raises(ViewError, match=file):
        VIEWS[view](run.home)


def test_notebook_shows_no_traceback(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    shell = InteractiveShell.instance()
    try:
        for error, call in ((ViewError, TrafficView), (RunLogError, RunLog)):
            with pytest.raises(error):
                call(tmp_path / "none")
            shell.run_cell(
                f"from {call.__module__} import {call.__name__} as call; call({str(tmp_path / 'none')!r})"
            )
            assert capsys.readouterr().out.strip() == f"moe_fragment: {tmp_path}/none: no such run directory"
    finally:
        InteractiveShell.clear_instance()


@pytest.mark.slow
def test_empty_run_can_be_shown_and_followed(tmp_path: Path, record: Callable[..., Recorded]) -> None:
    run = record(tmp_path / "run", clusters=2)
    view = TrafficView(run.home)
    assert view.state["step"] == 0
    assert view.picture().startswith(b"\x89PNG")
    view.set(follow=True)
    run.write(4)
    view.stop()
    view.refresh()
    assert len(view.panels["remote"].lines[0].x) == 4
    assert not view.state["follow"]
    assert CompareView([run.home]).panels["loss"].lines
