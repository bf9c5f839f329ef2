"""`launch --dry-run` predicts the peak memory of real-size layers on the simulated accelerator."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from benchmarks.planning.device_memory import FORMATS, LAYERS, TOLERANCE, measure, write_model
from tests.simulated_accelerator import require

pytestmark = [pytest.mark.slow, pytest.mark.timeout(3600)]


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    require()
    if psutil.virtual_memory().available < 8e9:
        pytest.skip("two layers of Qwen3-30B-A3B need 8 GB of free memory")
    directory = tmp_path_factory.mktemp("device-memory") / "model"
    write_model(directory, max(LAYERS))
    yield directory
    shutil.rmtree(directory)


# One worker runs all cases of a module, so parallel workers do not multiply the memory.
@pytest.mark.parametrize("quantization", FORMATS)
@pytest.mark.parametrize("layers", LAYERS)
def test_dry_run_predicts_peak_device_memory(model: Path, layers: int, quantization: str) -> None:
    row = measure(model, layers, quantization)
    print("MEMORY", row)
    assert abs(row["error"]) <= TOLERANCE, row
