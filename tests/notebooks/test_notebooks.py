"""Every notebook that we ship runs from a clean kernel, and is a page that people can read without one."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
import time
import urllib.request
from pathlib import Path

import nbformat
import pytest

from tests.fleet.commands import nobody_outlives
from tests.notebooks.execute import HOME, execute, folder, page

NOTEBOOKS = sorted(HOME.glob("*.ipynb"))
OFFLINE = [path for path in NOTEBOOKS if path.stem != "6-bring-your-own-moe"]
"""Notebook 6 downloads the reference model, so tests/reference runs it."""
SHORTER = {
    "1-first-training": {"steps": 120},
    "3-compression": {"steps": 60},
    "7-lose-a-cluster": {"fleet": "two-local", "lost": "beta", "before": 17, "after": 3},
}
"""Parameters that save time: another test runs the first one's recipe whole, and what they assert holds earlier too."""
COLD = "7-lose-a-cluster"
"""It looks for a cluster's processes among the descendants of the launch, where warm ones are not."""
MOST_CELLS = 15
MOST_BYTES = 300_000


@pytest.mark.slow
@pytest.mark.timeout(400)
@pytest.mark.parametrize("path", OFFLINE, ids=lambda path: path.stem)
def test_runs_from_a_clean_kernel(
    path: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    """Its last cell asserts what it claims, and no process is left."""
    if path.stem != COLD:
        request.getfixturevalue("warm_starts")
    monkeypatch.setenv("PYTHONPATH", str(HOME.parent), prepend=os.pathsep)
    home = folder(tmp_path)
    with nobody_outlives(home):
        done = page(execute(home / path.name, SHORTER.get(path.stem)))
    assert re.search(r"^assert ", done.cells[-1].source, re.MULTILINE), "its last cell asserts nothing"
    assert sum(len(str(cell.get("outputs", ""))) for cell in done.cells) < MOST_BYTES


@pytest.mark.parametrize("path", NOTEBOOKS, ids=lambda path: path.stem)
def test_is_a_page_to_read(path: Path) -> None:
    """Short, with its pictures, without widget state, addresses, paths or moments."""
    text = path.read_text(encoding="utf-8")
    notebook = nbformat.reads(text, as_version=4)
    assert len(text) <= MOST_BYTES
    assert len(notebook.cells) <= MOST_CELLS
    assert any("parameters" in cell.metadata.get("tags", ()) for cell in notebook.cells)
    assert "widgets" not in notebook.metadata
    assert not re.search(r"https?://", text)
    outputs = [output for cell in notebook.cells for output in cell.get("outputs", ())]
    assert any("image/png" in output.get("data", {}) for output in outputs), (
        "it has no picture: run and save it"
    )
    words = " ".join(
        str({**output, "data": {**output.get("data", {}), "image/png": ""}}) for output in outputs
    )
    assert not re.search(r"\b20\d\d-\d\d-\d\d\b|\b\d\d:\d\d:\d\d\b", words)
    assert not re.search(r"/(home|tmp|Users)/", words)
    assert str(HOME.parent) not in words


@pytest.mark.timeout(120)
def test_make_notebooks_opens_the_first(tmp_path: Path) -> None:
    own = {
        "JUPYTER_RUNTIME_DIR": str(tmp_path),
        "JUPYTER_CONFIG_DIR": str(tmp_path),
        "BROWSER": "echo opens %s",
    }
    with (tmp_path / "log").open("w") as log:
        command = subprocess.Popen(
            # In the running environment, which make must not reinstall under the other tests.
            ["make", "notebooks", f"VENV={sys.prefix}", f"--old-file={sys.prefix}/.ready-dev"],
            cwd=HOME.parent,
            env=os.environ | own,
            stdout=log,
            stderr=log,
            start_new_session=True,
        )
    try:
        while not (found := list(tmp_path.glob("jpserver-*.json"))):
            assert command.poll() is None, (tmp_path / "log").read_text()
            time.sleep(0.2)
        time.sleep(0.2)  # until it is written
        server = json.loads(found[0].read_text())
        address = f"{server['url']}api/contents/1-first-training.ipynb?content=0&token={server['token']}"
        with urllib.request.urlopen(address) as answer:
            assert json.load(answer)["type"] == "notebook"
    finally:
        os.killpg(command.pid, signal.SIGKILL)
        command.wait()
