"""Tests that every bundled notebook runs in a fresh kernel and is readable without one."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
import urllib.request
from pathlib import Path

import nbformat
import pytest

from tests.fleet.commands import no_leaked_processes
from tests.notebooks.execute import HOME, execute, folder, page
from tests.notebooks.server import wait_for_server

NOTEBOOKS = sorted(HOME.glob("*.ipynb"))
OFFLINE = [path for path in NOTEBOOKS if path.stem != "6-bring-your-own-moe"]
"""Notebook 6 downloads the reference model, so tests/reference runs it."""
SHORTER = {
    "1-first-training": {"steps": 120},
    "3-compression": {"steps": 60},
    "7-lose-a-cluster": {"fleet": "two-local", "lost": "beta", "before": 17, "after": 3},
}
"""Parameters that shorten the notebooks. Another test runs the first notebook's recipe in full."""
COLD = "7-lose-a-cluster"
"""This notebook finds ranks among the launcher's descendants, so it cannot use warm starts."""
MAX_CELLS = 15
MAX_BYTES = 300_000


@pytest.mark.slow
@pytest.mark.timeout(400)
@pytest.mark.parametrize("path", OFFLINE, ids=lambda path: path.stem)
def test_runs_from_a_clean_kernel(
    path: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    """The last cell asserts the notebook's claims, and no process may outlive it."""
    if path.stem != COLD:
        request.getfixturevalue("warm_starts")
    monkeypatch.setenv("PYTHONPATH", str(HOME.parent), prepend=os.pathsep)
    home = folder(tmp_path)
    with no_leaked_processes(home):
        done = page(execute(home / path.name, SHORTER.get(path.stem)))
    assert re.search(r"^assert ", done.cells[-1].source, re.MULTILINE), "its last cell asserts nothing"
    assert sum(len(str(cell.get("outputs", ""))) for cell in done.cells) < MAX_BYTES


@pytest.mark.parametrize("path", NOTEBOOKS, ids=lambda path: path.stem)
def test_saved_notebook_is_self_contained(path: Path) -> None:
    """It is short, has images, and has no widget state, URLs, links to docs, local paths or timestamps."""
    text = path.read_text(encoding="utf-8")
    notebook = nbformat.reads(text, as_version=4)
    assert len(text) <= MAX_BYTES
    assert len(notebook.cells) <= MAX_CELLS
    assert any("parameters" in cell.metadata.get("tags", ()) for cell in notebook.cells)
    assert "widgets" not in notebook.metadata
    assert not re.search(r"https?://|docs/", text)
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
    env = {
        "JUPYTER_RUNTIME_DIR": str(tmp_path),
        "JUPYTER_CONFIG_DIR": str(tmp_path),
        "BROWSER": "echo opens %s",
    }
    with (tmp_path / "log").open("w") as log:
        command = subprocess.Popen(
            # In the running environment, which make must not reinstall under the other tests.
            ["make", "notebooks", f"VENV={sys.prefix}", f"--old-file={sys.prefix}/.ready-dev"],
            cwd=HOME.parent,
            env=os.environ | env,
            stdout=log,
            stderr=log,
            start_new_session=True,
        )
    try:
        url, token = wait_for_server(command, tmp_path, tmp_path / "log")
        address = f"{url}api/contents/1-first-training.ipynb?content=0&token={token}"
        with urllib.request.urlopen(address) as answer:
            assert json.load(answer)["type"] == "notebook"
    finally:
        os.killpg(command.pid, signal.SIGKILL)
        command.wait()
