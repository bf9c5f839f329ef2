"""DeepSpeed's Triton kernel, called as the experts call it, matches torch in Triton's interpreter."""

import os
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.fleet.commands import Command
from tests.train.runs import ROOT


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_kernel_matches_torch(tmp_path: Path) -> None:
    site = os.environ.get("TRITON_SITE")
    if not site and not find_spec("triton"):
        pytest.skip("needs Triton, which `make piece-accelerator` installs")
    path = os.pathsep.join(filter(None, [site, str(ROOT)]))
    module = "tests.fleet.accelerator.triton_interpreter"
    command = Command(tmp_path, "python", "-m", module, cold=True, PYTHONPATH=path, TRITON_INTERPRET="1")
    assert command.wait() == 0, command.output
