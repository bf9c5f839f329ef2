"""`model.compile` in a long run with changing batches and a lost cluster, and on a host without a compiler."""

import json
import shutil
from collections import Counter
from pathlib import Path

import pytest
import yaml

from moe_fragment.observe import RunLog
from moe_fragment.observe.slowed_steps import WARM_UP_STEPS
from tests.fleet.commands import Command, no_leaked_processes
from tests.fleet.harness import topology_of
from tests.fleet.launch.test_launch import write
from tests.fleet.recovery.compiled_script import FATAL_STEP, STEPS

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.mark.skipif(not shutil.which("c++"), reason="Inductor needs a C++ compiler")
def test_compilations_stop_after_the_warm_up(tmp_path):
    config = {
        "name": "run",
        "out": str(tmp_path),
        "topology": topology_of((2, 1)).to_dict(),
        "placement": {"policy": "even"},
        "experts": {"dispatch_quantization": "int8"},
        "sync": {"codec": "int8"},
        "fabric": {"heartbeat_timeout": "5 s", "exchange_timeout": "15 s"},
        "train": {"checkpoint_every": 10},
    }
    (tmp_path / "fleet.yaml").write_text(yaml.safe_dump(config))
    script = Path(__file__).with_name("compiled_script.py")
    with no_leaked_processes(tmp_path):
        command = Command(
            tmp_path, "moe-fragment", "launch", "fleet.yaml", "--script", script, "--", tmp_path
        )
        assert command.wait(800) == 0, command.output
    logs = sorted(tmp_path.glob("*-*.jsonl"))
    processes = {path.stem: [*map(json.loads, path.read_text().splitlines())] for path in logs}
    assert len(processes) == 4
    for name, records in processes.items():
        warm, *_, last = records[2 * WARM_UP_STEPS :]  # the restarted cluster catches up first
        assert 10 <= warm["compilations"] == last["compilations"] <= 30
        # These can get a single row: one token for an expert, or the last block of a gradient.
        later = Counter(last["eager_calls"]) - Counter(warm["eager_calls"])
        assert all(region.startswith(("sync", "dispatch", "expert")) for region in later)
        assert sum(last["eager_calls"].values()) < 0.2 * last["compiled_calls"]
        if name.startswith("bob") and last["step"] == STEPS:
            assert last["cache_misses"] == 0
    log = RunLog(tmp_path / "run")
    assert set(log.events.query("kind == 'step_discarded'")["step"]) == {FATAL_STEP}
    assert not len(log.events.query("kind == 'compile_failed'"))
    assert len(log.events.query("kind == 'compiled'")) == 3
    assert len(log.events.query("kind == 'compiling'")) == 3
    assert 0 < log.summary()["compile_s"] < log.summary()["elapsed_s"]
    assert log.steps["loss"].tail(10).mean() < 0.1


def test_run_continues_eagerly_without_a_compiler_or_a_writable_cache(tmp_path):
    (tmp_path / "cache" / "moe_fragment").mkdir(parents=True)
    (tmp_path / "cache" / "moe_fragment" / "compiled").touch()
    recipe = write(tmp_path, "run", sizes=(1, 1), sections={"model": {"compile": True}})
    variables = {"CXX": str(tmp_path / "missing"), "XDG_CACHE_HOME": str(tmp_path / "cache")}
    with no_leaked_processes(tmp_path):
        command = Command(tmp_path, "moe-fragment", "launch", recipe, cold=True, **variables)
        assert command.wait() == 0, command.output
    print(command.output)
    assert "model.compile: training continues with eager" in command.output
    assert "No working C++ compiler" in command.output
    assert "install g++" in command.output
    assert "compiling in its first 3 steps, and the other clusters wait" in command.output
    assert "regions that failed to compile" in command.output
    losses = RunLog(tmp_path / "run").steps["loss"]
    assert losses.iloc[-1] < losses.iloc[0] - 0.3
