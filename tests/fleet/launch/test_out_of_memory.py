"""After a rank has run out of memory, the launcher restarts in another layout, or shows advice if none is left."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
import yaml

from moe_fragment.run_directory import is_final_checkpoint
from tests.fleet.commands import Command, no_leaked_processes
from tests.train.runs import recipe_for
from tests.warm import warm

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
        ("torch.optim.Optimizer.__init__", "while loading the model; try more devices"),
        ("torch.Tensor.backward", "in the first step; try a lower data.sequence_length, or more devices"),
    ],
    ids=["loading", "step"],
)
def test_advice_replaces_the_traceback(function: str, advice: str, tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(FAULT.format(function=function))
    recipe = recipe_for(
        tmp_path, steps=100_000, zero="zero3-fp32", sections={"experts": {"expert_parallel": True}}
    )
    recipe["model"]["activation_checkpointing"] = True
    (tmp_path / "recipe.yaml").write_text(yaml.safe_dump(recipe))
    path = os.pathsep.join([str(tmp_path), os.environ.get("PYTHONPATH", "")])
    with no_leaked_processes(tmp_path):
        launch = Command(tmp_path, "moe-fragment", "launch", "recipe.yaml", cold=True, PYTHONPATH=path)
        assert launch.wait() != 0, launch.output
    assert f"cluster ada, rank 1: out of device memory {advice}" in launch.output
    assert launch.output.count("restarting all clusters") == ("step" in advice)  # with two micro-batches
    assert "Traceback" not in launch.output
    assert "restarts" not in launch.output


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("library", ["nccl", "cudnn"])
def test_failed_allocation_of_a_library_leads_to_the_fallback(library: str, tmp_path: Path) -> None:
    (tmp_path / "recipe.yaml").write_text(yaml.safe_dump(recipe_for(tmp_path, sizes=(1, 1), steps=2)))
    environment = {**warm("tests.fleet.faulty_allocation"), "ALLOCATION_FAULT": library}
    with no_leaked_processes(tmp_path):
        launch = Command(tmp_path, "moe-fragment", "launch", "recipe.yaml", cold=True, **environment)
        assert launch.wait() == 0, launch.output
    assert "the next start uses train.gradient_accumulation_steps=2; restarting all clusters" in launch.output
    assert "Traceback" not in launch.output
    assert all(is_final_checkpoint(tmp_path / "run" / cluster, 2) for cluster in ("ada", "bob"))
