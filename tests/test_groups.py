"""Modules that use fleets are spread over the workers, and each worker shares its fleets between them."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.patience import scale_timeout

ROOT = Path(__file__).parents[1]
CONFTEST = """
import os
from tests import conftest
from tests.conftest import *

def log(event):
    with open(os.environ["PYTEST_XDIST_WORKER"], "a") as file:
        file.write(f"{event} ")

class Fleets:
    def __init__(self):
        log("start")
    def close(self):
        log("close")

conftest.Fleets = Fleets

@pytest.fixture(autouse=True)
def log_module(request):
    log(request.module.__name__.split("_")[1])
"""
FLEET_MODULE = "def test_a(fleets): pass\ndef test_b(): pass\ndef test_c(fleets): pass\n"


@pytest.mark.slow
def test_both_workers_share_fleets_until_their_last_fleet_module(tmp_path: Path) -> None:
    (tmp_path / "conftest.py").write_text(CONFTEST)
    for index in range(6):
        (tmp_path / f"test_fleet_{index}.py").write_text(FLEET_MODULE)
        (tmp_path / f"test_alone_{index}.py").write_text("def test_a(): pass\n")
    options = ["-n", "2", "--dist", "loadgroup", "--no-loadscope-reorder", "--timeout=60"]
    done = subprocess.run(
        [sys.executable, "-m", "pytest", *options],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        timeout=scale_timeout(100),
    )
    assert "24 passed" in done.stdout, done.stdout + done.stderr
    for worker in ("gw0", "gw1"):
        events = (tmp_path / worker).read_text().split()
        before_close = events[: events.index("close")]
        assert before_close == ["start", *["fleet"] * events.count("fleet")]
