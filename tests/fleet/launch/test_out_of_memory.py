"""The launcher shows the advice of a rank that ran out of memory."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
import yaml

from tests.fleet.commands import Command, no_leaked_processes
from tests.train.runs import recipe_for

FAULT = """
import os
import sys

if os.environ.get("LOCAL_RANK") == "1" and "ada" in sys.argv:
    import torch

    {function} = lambda *arguments, **options: torch.empty(2**58, device="cpu")
"""


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("function", "advice"),
    [
        ("torch.optim.Optimizer.__init__", "while loading the model; try experts.expert_parallel=true"),
        ("torch.Tensor.backward", "in the first step; try model.activation_checkpointing=true"),
    ],
    ids=["loading", "step"],
)
def test_advice_replaces_the_traceback(function: str, advice: str, tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(FAULT.format(function=function))
    (tmp_path / "recipe.yaml").write_text(yaml.safe_dump(recipe_for(tmp_path, steps=100_000)))
    path = os.pathsep.join([str(tmp_path), os.environ.get("PYTHONPATH", "")])
    with no_leaked_processes(tmp_path):
        launch = Command(tmp_path, "moe-fragment", "launch", "recipe.yaml", cold=True, PYTHONPATH=path)
        assert launch.wait() != 0, launch.output
    assert f"cluster ada, rank 1: out of device memory {advice}" in launch.output
    assert "or more devices" in launch.output
    assert "Traceback" not in launch.output
    assert "restarts" not in launch.output
