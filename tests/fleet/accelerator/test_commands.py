"""`init`, `launch` and the checks of `doctor --gpu-test` on the simulated accelerator, with real launchers."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from benchmarks.train.device_cost import save_model
from moe_fragment import Recipe, RunLog
from moe_fragment.launch.processes import stop_on_signals
from moe_fragment.observe import STEP_DISCARDED, STEP_SKIPPED
from moe_fragment.run_directory import saved_steps
from moe_fragment.selftest.processes import Workers
from moe_fragment.selftest.recipes import finetune_recipe, write_chats
from moe_fragment.selftest.results import KERNELS, Devices, Result
from moe_fragment.selftest.runner import TRAINING_CHECKS
from moe_fragment.selftest.worker.kernels import check_kernel
from tests.fleet.commands import Command, no_leaked_processes
from tests.fleet.harness import Fleets, Rank
from tests.patience import scale_timeout
from tests.simulated_accelerator import DEVICE, environment

pytestmark = pytest.mark.timeout(400)

DEVICES = Devices(DEVICE, ["simulated"] * 3, bf16=True, libraries="")
STEPS = 4


def test_fine_tune_that_init_writes(tmp_path: Path) -> None:
    variables = environment()
    base = save_model(tmp_path / "base", layers=2, experts=16)
    init = ["init", "tune", "--model", base, "--data", write_chats(tmp_path), *["--cluster", "1xH100"] * 2]
    launch = ["launch", "tune", f"train.steps={STEPS}", "train.epochs=null", "train.learning_rate=1e-2"]
    launch.append("model.activation_checkpointing=true")  # which the planner drops for so small a model
    with no_leaked_processes(tmp_path):
        for words in (init, launch):
            command = Command(tmp_path, "python", "-m", "moe_fragment.cli", *words, **variables)
            assert command.wait() == 0, command.output

    recipe = Recipe.load(tmp_path / "tune" / "recipe.yaml")
    directory = tmp_path / recipe.run_directory
    log = RunLog(directory)
    assert not {STEP_DISCARDED, STEP_SKIPPED} & set(log.events["kind"])
    assert log.steps["cluster"].nunique() == 2
    for cluster, steps in log.steps.groupby("cluster", observed=True):
        assert steps["loss"].iloc[-1] < steps["loss"].iloc[0] - 0.1
        assert STEPS in saved_steps(directory / cluster)

    # `doctor --gpu-test` must follow when the defaults of `init` change.
    checked = finetune_recipe(tmp_path, DEVICES, base, "none")
    assert checked.model.lora == recipe.model.lora
    assert checked.model.attention == recipe.model.attention


@pytest.mark.slow
def test_new_interpreter_finds_the_device(tmp_path: Path) -> None:
    code = "import deepspeed; device = deepspeed.get_accelerator(); print(device.device_name(), device.total_memory())"
    command = Command(tmp_path, "python", "-c", code, cold=True, **environment(10**9, cold=True))
    assert command.wait() == 0, command.output
    assert f"{DEVICE} {10**9}\n" in command.output


def run_kernel_check(rank: Rank, name: str) -> Result:
    return check_kernel(name)


@pytest.mark.slow
@pytest.mark.parametrize("name", KERNELS)
def test_kernel_check(fleets: Fleets, name: str) -> None:
    [[result]] = fleets(1, simulated=True).run(run_kernel_check, name)
    assert result.status == ("skipped" if name in ("triton", "sonicmoe") else "passed"), result


@pytest.mark.slow
@pytest.mark.parametrize("name", ["LoRA", "QLoRA", "kill and rejoin"])
def test_training_check(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    for variable, value in environment().items():
        monkeypatch.setenv(variable, value)
    with stop_on_signals(), closing(Workers(tmp_path / "check", scale_timeout(180), print)) as workers:
        result = TRAINING_CHECKS[name](workers, DEVICES)
    assert result.status == "passed", result
