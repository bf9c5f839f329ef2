"""Runs all rows of `benchmarks.gpu` with tiny models on CPUs."""

import contextlib
import json
import math
import os
import re
import subprocess
import sys
import time

import psutil
import pytest
import torch

from benchmarks.fleet import ROOT
from benchmarks.gpu.report import Report
from benchmarks.gpu.rows import SIDES, Settings
from benchmarks.gpu.schedule import Schedule
from benchmarks.train import sides
from tests.patience import scale_timeout

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]

_MARK = "GPU_BENCHMARK_TEST"


def start_benchmark(home, *arguments):
    command = [sys.executable, "-m", "benchmarks.gpu", home / "out", "--tiny", "--inputs", home / "inputs"]
    command += ["--steps", "1", "--timeout", "1500", *arguments]
    return subprocess.Popen(command, cwd=ROOT, env=os.environ | {_MARK: str(home), "TMPDIR": str(home)})


def read_results(home):
    return {side["label"]: side for side in json.loads((home / "out/results.json").read_text())["sides"]}


def processes_of(home):
    found = []
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error):
            if process.environ().get(_MARK) == str(home):
                found.append(process)
    return found


def wait_until(condition):
    deadline_s = time.monotonic() + scale_timeout(120)
    while not condition():
        assert time.monotonic() < deadline_s
        time.sleep(0.2)


def test_all_rows_run_beside_a_failing_side_and_are_not_repeated(tmp_path):
    diverging = "train.learning_rate=1e38"
    assert start_benchmark(tmp_path, "--variant", "ours-int4", diverging).wait() == 1
    wait_until(lambda: not processes_of(tmp_path))
    results = read_results(tmp_path)
    failed = [label for label, side in results.items() if side["status"] == "failed"]
    assert failed == [f"qwen ours-int4 {diverging}", f"gpt-oss ours-int4 {diverging}"]
    assert "was not applied" in results[failed[0]]["reason"]
    assert "building the model" in results[failed[0]]["log"]
    assert "moe_latent_size" in results["60b transformers"]["reason"]
    done = {label: side for label, side in results.items() if side["status"] == "done"}
    assert {*done} - {"7b torchtitan"} == {
        *("60b ours", "60b ours-4-clusters", "60b plain", "7b ours", "7b plain", "7b transformers"),
        *(f"{row} {side}" for row in ("qwen", "gpt-oss") for side in ("ours", "ours-int4", "peft")),
    }
    for label, side in done.items():
        assert side["derived"]["tokens_per_s"] > 0, label
        assert side["profile"]["micro_batch_busy_s"] > 0, label
        assert (side["predicted"] is None) == side["is_peer"], label
        assert not side["warnings"], label
    assert done["7b ours"]["derived"]["micro_batches"] > done["7b ours"]["measured"]["micro_batches"]
    assert done["60b ours-4-clusters"]["micro_batch_tokens"] == 4 * done["60b plain"]["micro_batch_tokens"]
    for row in ("qwen", "gpt-oss"):  # Both sides load the same checkpoint.
        assert math.isclose(
            done[f"{row} ours"]["first_loss"], done[f"{row} peft"]["first_loss"], rel_tol=0.01
        )

    assert start_benchmark(tmp_path, "--row", "qwen").wait() == 0
    assert read_results(tmp_path) == results


def _run_out_of_memory_once(loop):
    loss = loop.step()
    attempted = loop.recipe.run_directory.parent / "attempted"
    if loop.recipe.model.expert_quantization == "none" and not attempted.exists():
        attempted.touch()
        raise torch.OutOfMemoryError("CUDA out of memory")
    return loss


def test_a_side_that_runs_out_of_memory_beside_another_is_repeated_alone(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(sides, "warm_up", _run_out_of_memory_once)
    settings = Settings(
        inputs=tmp_path, runs=tmp_path, is_tiny=True, micro_batches=3, steps=1, timeout_s=1500
    )
    selected = [side for side in SIDES if side.row == "gpt-oss" and not side.is_peer]
    report = Report(tmp_path / "out", is_tiny=True)
    with contextlib.closing(Schedule(settings, report)) as schedule:
        schedule.run(selected)
    waves = re.findall(r"starting (.*)", capsys.readouterr().err)
    assert waves == ["gpt-oss ours, gpt-oss ours-int4", "gpt-oss ours"]
    assert [report.status(side) for side in selected] == ["done", "done"]


def test_no_worker_outlives_a_killed_benchmark(tmp_path):
    benchmark = start_benchmark(tmp_path, "--row", "60b")
    wait_until((tmp_path / "inputs/sites.yaml").exists)  # A worker is now busy with `init`.
    assert len(processes_of(tmp_path)) > 6
    benchmark.kill()
    benchmark.wait()
    wait_until(lambda: not processes_of(tmp_path))
    assert not (tmp_path / "inputs/60b/recipe.yaml").exists()
