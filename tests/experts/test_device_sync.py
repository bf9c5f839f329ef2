"""The number of host-device synchronizations in an MoE layer."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from tests.experts.fake_accelerator import MODES
from tests.patience import scale_timeout


@pytest.mark.slow
def test_one_sync_per_layer_and_none_in_backward() -> None:
    """This holds in every mode and for the trunk. All host copies are asynchronous and use pinned memory."""
    command = [sys.executable, "-m", "tests.experts.fake_accelerator"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=scale_timeout(60.0), check=False)
    assert done.returncode == 0, done.stderr
    for cluster in json.loads(done.stdout):
        assert cluster.keys() == {*MODES, "trunk"}
        for mode, result in cluster.items():
            assert result["waits"] == ({} if mode == "local" else {"forward: wait for a copy": 1})
            assert result["error"] == pytest.approx(0, abs=1e-6)
