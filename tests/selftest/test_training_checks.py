"""The training checks of `doctor --gpu-test`: their layouts, their verdicts, and real runs."""

import json
import math
import subprocess
import sys
from contextlib import closing
from unittest import mock

import pytest

from moe_fragment.launch.processes import stop_on_signals
from moe_fragment.selftest import processes, recipes
from moe_fragment.selftest.results import Devices, Result
from moe_fragment.selftest.runner import TRAINING_CHECKS
from moe_fragment.selftest.training_checks import check_recovery, judge_compilation, speed
from tests.patience import scale_timeout


def devices(count, kind="cpu"):
    return Devices(kind, ["device"] * count, True, "")


def run(name, directory, count):
    with (
        stop_on_signals(),
        closing(processes.Workers(directory / "check", scale_timeout(300), print)) as workers,
    ):
        return TRAINING_CHECKS[name](workers, devices(count))


@pytest.mark.parametrize(
    ("visible", "alpha", "beta"), [("5", "5", "5"), ("467", "46", "7"), ("01234567", "0123", "4567")]
)
def test_clusters_use_the_visible_gpus(visible, alpha, beta, monkeypatch, tmp_path):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", ",".join(visible))
    gpus = devices(len(visible), "cuda")
    assert recipes.two_clusters(gpus) == {"alpha": [*alpha], "beta": [*beta]}
    assert recipes.rejoin_recipe(tmp_path, gpus).fleet().sizes == (len(alpha), len(beta))
    assert recipes.finetune_recipe(tmp_path, gpus, tmp_path, "int4").fleet().sizes == (len(alpha), len(beta))
    assert recipes.speed_recipe(tmp_path, gpus).fleet().sizes == (len(visible),)


@pytest.mark.parametrize(
    ("restored", "trained", "trunk", "status", "message"),
    [
        (4, 9, 8, "passed", "from step 8"),
        (0, 9, 8, "failed", "differ from those that it saved"),
        (4, 4, 8, "failed", "do not train"),
        (4, 9, 7, "failed", "trunks differ"),
    ],
)
def test_recovery_verdict(restored, trained, trunk, status, message):
    steps = [{"step": step, "trunk": step, "experts": step, "synced": step % 2 == 0} for step in range(9)]
    after = [steps[7] | {"experts": restored}, steps[8] | {"experts": trained, "trunk": trunk}]
    result = check_recovery(steps, steps[:6], after)
    assert result.status == status
    assert message in result.message


@pytest.mark.parametrize(("loss", "status"), [(5.0, "passed"), (5.5, "failed"), (math.nan, "failed")])
def test_only_losses_decide_the_speed_check(loss, status, tmp_path):
    record = {"parameters": 1, "tokens_per_s": 1, "plain_tokens_per_s": 1000, "loss": loss, "plain_loss": 5.0}
    assert speed(mock.Mock(directory=tmp_path, records=lambda _: [record]), devices(1)).status == status


@pytest.mark.parametrize(
    ("kind", "disagrees", "parity", "status"),
    [
        ("compiled", False, "passed", "passed"),
        ("compiled", False, "failed", "failed"),
        ("compile_failed", False, "passed", "skipped"),
        ("compile_failed", False, "failed", "failed"),
        ("compile_failed", True, "passed", "failed"),
        ("checkpoint", False, "passed", "failed"),
    ],
)
def test_compilation_verdict(kind, disagrees, parity, status):
    events = [{"kind": kind, "message": "", "fields": {"disagrees": disagrees}}]
    assert judge_compilation(events, Result(parity, "")).status == status


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.usefixtures("warm_starts")
class TestRealRuns:
    def test_command_passes(self, tmp_path):
        command = [sys.executable, "-m", "moe_fragment.cli", "doctor", "--gpu-test", "--json"]
        done = subprocess.run(command, capture_output=True, text=True, cwd=tmp_path)
        assert done.returncode == 0, done.stdout + done.stderr
        checks = json.loads(done.stdout)["gpu_test"]["checks"]
        assert {checks[name]["status"] for name in TRAINING_CHECKS} == {"passed"}
        assert not [*tmp_path.iterdir()]

    @pytest.mark.parametrize("name", TRAINING_CHECKS)
    def test_three_devices(self, name, tmp_path):
        result = run(name, tmp_path, 3)
        assert result.status == "passed", result

    @pytest.mark.parametrize("name", ["parity ZeRO-1 bf16", "QLoRA"])
    def test_parity_detects_wrong_gradients(self, name, tmp_path, monkeypatch):
        monkeypatch.setattr(processes, "WORKER", "tests.selftest.faulty_worker")
        result = run(name, tmp_path, 1)
        assert result.status == "failed"
        assert "expert update on alpha" in result.message
