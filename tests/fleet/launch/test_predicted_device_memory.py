"""`launch --dry-run` predicts the peak memory of real-size layers on the simulated accelerator."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from benchmarks.planning.device_memory import FORMATS, LAYERS, TOLERANCE, measure, write_model
from tests.simulated_accelerator import require

pytestmark = [pytest.mark.slow, pytest.mark.timeout(3600)]


@pytest.fixture
def model(tmp_path: Path) -> Iterator[Path]:
    require()
    if psutil.virtual_memory().available < 8e9:
        pytest.skip("two layers of Qwen3-30B-A3B need 8 GB of free memory")
    write_model(tmp_path / "model", max(LAYERS))
    yield tmp_path / "model"
    shutil.rmtree(tmp_path / "model")


def test_dry_run_predicts_peak_device_memory(model: Path) -> None:
    # One test runs all cases, so that parallel workers do not multiply the memory.
    rows = [measure(model, layers, quantization) for layers in LAYERS for quantization in FORMATS]
    print("MEMORY", rows)
    assert all(abs(row["error"]) <= TOLERANCE for row in rows), rows
