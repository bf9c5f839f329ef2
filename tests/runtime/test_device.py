"""A cluster that is to train on accelerators never trains on the CPU instead."""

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


def chosen(name: str, count: int) -> Any:
    """What DeepSpeed has chosen."""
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
        check_device(cluster, chosen("cpu", 1), 0)
    check_device(cluster, chosen("cuda", 1), 0)
    check_device(Cluster(name="ada", processes=1), chosen("cpu", 1), 0)


def test_each_rank_needs_one_of_its_own() -> None:
    cluster = Cluster(name="ada", processes=2, accelerator="h100")
    check_device(cluster, chosen("cuda", 1), 0)
    with pytest.raises(DeviceError, match="one for each rank, and only 1 can be used on this host"):
        check_device(cluster, chosen("cuda", 1), 1)


@pytest.mark.usefixtures("warm_starts")
def test_the_rank_ends_with_2(tmp_path: Path) -> None:
    """Also one that is not the cluster's first: the others may have what it lacks."""
    recipe = recipe_for(tmp_path, sizes=(2, 1))
    recipe["topology"]["clusters"][0]["accelerator"] = "h100"
    path = tmp_path / "recipe.yaml"
    path.write_text(yaml.safe_dump(recipe))
    place = {
        "RANK": "1",
        "LOCAL_RANK": "1",
        "WORLD_SIZE": "2",
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": "1",
    }
    words = ["--recipe", str(path), "--cluster", "ada", "--coordinator", "127.0.0.1:1"]
    found = subprocess.run(
        [sys.executable, "-m", "moe_fragment.train", *words],
        capture_output=True,
        text=True,
        timeout=scale_timeout(60),
        env={**os.environ, "DS_ACCELERATOR": "cpu", **place},
    )
    assert found.returncode == 2
    assert "moe-fragment: cluster ada trains on h100" in found.stderr
    assert "the environment says DS_ACCELERATOR=cpu" in found.stderr
