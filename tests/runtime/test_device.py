"""An accelerator cluster never falls back to the CPU."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
import yaml

from moe_fragment.runtime.device import DeviceError, check_device
from moe_fragment.topology import Cluster
from tests.patience import scale_timeout
from tests.train.runs import recipe_for


def accelerator(name: str, count: int) -> Any:
    """Return a fake DeepSpeed accelerator."""
    return SimpleNamespace(device_name=lambda: name, device_count=lambda: count)


def test_a_broken_driver_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    def broken() -> None:
        raise RuntimeError("The NVIDIA driver on your system is too old (found version 11040). Please update")

    monkeypatch.delenv("DS_ACCELERATOR", raising=False)
    monkeypatch.setattr(torch.cuda, "init", broken)
    cluster = Cluster(name="ada", processes=1, accelerator="h100")
    with pytest.raises(
        DeviceError, match="cluster ada trains on h100 .*: The NVIDIA driver on your system is too old"
    ):
        check_device(cluster, accelerator("cpu", 1), 0)
    check_device(cluster, accelerator("cuda", 1), 0)
    check_device(Cluster(name="ada", processes=1), accelerator("cpu", 1), 0)


def test_each_rank_needs_a_device() -> None:
    cluster = Cluster(name="ada", processes=2, accelerator="h100")
    check_device(cluster, accelerator("cuda", 1), 0)
    with pytest.raises(DeviceError, match="one device per rank, but this host has only 1"):
        check_device(cluster, accelerator("cuda", 1), 1)


@pytest.mark.usefixtures("warm_starts")
def test_missing_device_exits_with_code_2(tmp_path: Path) -> None:
    """Any rank reports the error, because the other ranks may have working devices."""
    recipe = recipe_for(tmp_path, sizes=(2, 1))
    recipe["topology"]["clusters"][0]["accelerator"] = "h100"
    path = tmp_path / "recipe.yaml"
    path.write_text(yaml.safe_dump(recipe))
    environment = {
        "RANK": "1",
        "LOCAL_RANK": "1",
        "WORLD_SIZE": "2",
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": "1",
    }
    arguments = ["--recipe", str(path), "--cluster", "ada", "--coordinator", "127.0.0.1:1"]
    result = subprocess.run(
        [sys.executable, "-m", "moe_fragment.train", *arguments],
        capture_output=True,
        text=True,
        timeout=scale_timeout(60),
        env={**os.environ, "DS_ACCELERATOR": "cpu", **environment},
    )
    assert result.returncode == 2
    assert "moe-fragment: cluster ada trains on h100" in result.stderr
    assert "the environment sets DS_ACCELERATOR=cpu" in result.stderr
