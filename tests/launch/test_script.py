"""`launch --script` and `join --script`, with scripts that only write the files that `FleetManager` would."""

from __future__ import annotations

import gzip
import json
import re
import subprocess
import sys
from pathlib import Path

import pytest
import yaml
from typer.testing import CliRunner

from moe_fragment.cli import app
from moe_fragment.launch import LaunchError, cluster_supervisor, hosts, processes
from moe_fragment.launch.remote import agent, slurm
from moe_fragment.launch.remote.file_sync import write_token
from moe_fragment.launch.startup_phases import PHASES
from moe_fragment.run_directory import is_script_finished, mark_script_finished
from moe_fragment.schema import ConfigError
from moe_fragment.settings.recipe import load_config

ROOT = Path(__file__).parents[2]
JOINS = f"from moe_fragment.launch.startup_phases import announce_phase; announce_phase({PHASES[-1]!r})\n"
TRAINS = f"""{JOINS}
import os, sys, time
from pathlib import Path
from moe_fragment.run_directory import final_path, write_manifest, write_total_steps
from tests.observe.test_run_log import open_writer
directory = Path("runs/own/ada")
write_total_steps(directory, 3)
if not (directory / "schema.json").exists():
    with open_writer(directory.parent, "ada", clusters=("ada",), emulated=False) as writer:
        for step in (1, 2, 3):
            writer.step(step, dict(loss=2.0, tokens=10, step_s=0.1), {{}}, [[1]] * 2, [[1] * 4] * 2)
"""
SAVES = """
final_path(directory, 3).mkdir(parents=True, exist_ok=True)
write_manifest(final_path(directory, 3), dict(files=[], sync=dict(ended=True)))
"""
LAUNCH = ("launch", "fleet.yaml", "--script", "code/train.py")
JOIN = ("join", "fleet.yaml", "ada", "--script", "code/train.py", "--coordinator", "localhost:1")


@pytest.fixture(autouse=True)
def script(tmp_path, monkeypatch):
    """Create a one-rank fleet whose launcher executes the rank directly, without importing DeepSpeed."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    config = {"name": "own", "topology": {"clusters": [{"name": "ada", "processes": 1}]}}
    Path("fleet.yaml").write_text(yaml.safe_dump(config))
    command = ["sh", "-c", 'shift; exec "$0" -m "$@" --local_rank=0', sys.executable]
    for module in (processes, hosts):
        monkeypatch.setattr(module, "local_launcher_command", lambda _: command)
    monkeypatch.setattr(cluster_supervisor, "is_fleet_training", lambda *_: True)
    # As if other clusters kept training.
    monkeypatch.setattr(cluster_supervisor.ClusterSupervisor, "_is_needed", False)
    Path("runs/own/ada").mkdir(parents=True)
    Path("code").mkdir()
    return tmp_path / "code" / "train.py"


def cli(*arguments):
    return CliRunner().invoke(app, arguments, catch_exceptions=False)


def run_rank():
    arguments = processes.rank_arguments(
        Path("fleet.yaml"), ["script=code/train.py"], "ada", "localhost:1", True
    )
    return subprocess.run([sys.executable, "-m", *arguments[1:]], capture_output=True, text=True)


def test_script_gets_its_arguments_and_environment_and_reruns_when_edited(script):
    script.with_name("sibling.py").touch()
    script.write_text(f"{TRAINS}{SAVES}")
    result = cli(*LAUNCH)
    assert "step 3 of 3" in result.stderr
    assert "moe-fragment export" not in result.stdout
    script.write_text(
        f"{TRAINS}import json, sibling\njson.dump([__name__, sys.argv, {{**os.environ}}], open('seen', 'w'))"
    )
    arguments = ["--json", "3e-4", "a=b", "", "--", "é: 'x' 🙂", "--help"]
    result = cli(*LAUNCH, "--json", "out=runs", "--", *arguments)
    assert result.exit_code == 0, result.stderr
    assert json.loads(result.stdout)["steps"] == 3
    name, argv, environment = json.loads(Path("seen").read_text())
    assert (name, argv) == ("__main__", [str(script), *arguments])
    assert (environment["MOE_FRAGMENT_CLUSTER"], environment["CUDA_VISIBLE_DEVICES"]) == ("ada", "")
    config = load_config(
        environment["MOE_FRAGMENT_CONFIG"], json.loads(environment["MOE_FRAGMENT_OVERRIDES"])
    )
    assert config.script_args == arguments


@pytest.mark.parametrize(
    ("ending", "code", "message", "finished"),
    [
        ("", 0, "", True),
        ("sys.exit(0)", 0, "", True),
        ("raise type('TrainingStopped', (SystemExit,), {})(0)", 0, "", False),
        ("sys.exit(7)", 7, "", False),
        ("1 / 0", 1, "train.py:6: ZeroDivisionError: division by zero\nTraceback", False),
        (
            "from moe_fragment.schema import ConfigError; raise ConfigError('bad')",
            2,
            "moe-fragment: bad",
            False,
        ),
        (
            "from moe_fragment.coordination import FleetError; raise FleetError('x')",
            1,
            "moe-fragment: x",
            False,
        ),
    ],
)
def test_every_exit_flushes_files_and_runs_atexit_handlers(script, ending, code, message, finished):
    script.write_text(
        f"{JOINS}import atexit, gzip, sys\n"
        "plain, packed = open('plain', 'w'), gzip.open('packed', 'wt')\n"
        "plain.write('a'); packed.write('b')\n"
        f"atexit.register(plain.write, 'c')\n{ending}"
    )
    rank = run_rank()
    assert rank.returncode == code
    assert message in rank.stderr
    assert ("Traceback" in rank.stderr) == ("Traceback" in message)
    assert (Path("plain").read_text(), gzip.decompress(Path("packed").read_bytes())) == ("ac", b"b")
    assert is_script_finished(Path("runs/own/ada")) == finished


def test_script_without_a_main_guard_can_start_workers(script):
    script.write_text(
        f"{JOINS}import multiprocessing\n"
        "print('script')\n"
        "worker = multiprocessing.Process(target=lambda: print('worker'))\n"
        "worker.start()\n"
        "worker.join()\n"
    )
    rank = run_rank()
    assert rank.returncode == 0, rank.stderr
    assert rank.stdout.split() == ["script", "worker"]


def test_script_can_choose_its_start_method(script):
    script.write_text(f"{JOINS}import multiprocessing\nmultiprocessing.set_start_method('spawn')\n")
    rank = run_rank()
    assert rank.returncode == 0, rank.stderr


@pytest.mark.parametrize(
    "command", [pytest.param(LAUNCH, marks=pytest.mark.slow), JOIN], ids=["launch", "join"]
)
@pytest.mark.parametrize(
    ("source", "message"),
    [
        (None, "script: cannot read .*train.py"),
        ("def", "is not valid Python"),
        ("pass", "exited without joining the fleet"),
        ("import absent", "train.py:1: ModuleNotFoundError"),
        (f"{JOINS}1 / 0", "ZeroDivisionError"),
        (f"{TRAINS}{SAVES}1 / 0", "ZeroDivisionError"),
    ],
    ids=["missing", "syntax", "never joins", "import", "first step", "after training"],
)
def test_broken_script_is_not_restarted(script, command, source, message):
    if source is not None:
        script.write_text(f"open('starts', 'a').write('x'); {source}")
    with pytest.raises((ConfigError, LaunchError), match=message):
        cli(*command)
    assert not Path("starts").exists() or Path("starts").read_text() == "x"


@pytest.mark.slow
def test_output_of_a_script_changes_neither_the_cause_nor_the_restarts(script):
    """The script also replaces `sys.stderr`, which must not hide its error."""
    text = "moe-fragment: out of device memory in the first step\nlost contact: cluster bob is gone"
    script.write_text(
        f"{TRAINS}print({text!r})\nif not os.path.exists('crashed'):\n"
        "    Path('crashed').touch(); sys.stderr = open(os.devnull, 'w'); 1 / 0"
    )
    result = cli(*JOIN, "--json")
    assert re.search(r"restarts in 1 s: cluster ada, rank 0, train.py:\d+: ZeroDivisionError", result.stderr)
    assert json.loads(result.stdout)["complete"]


def test_crash_during_training_is_restarted_and_early_stopping_is_complete(script):
    script.write_text(f"{TRAINS}if not os.path.exists('crashed'):\n    Path('crashed').touch(); 1 / 0")
    result = cli(*JOIN, "--json")
    assert "cluster ada restarts" in result.stderr
    assert json.loads(result.stdout)["complete"]


def test_other_commands_accept_or_refuse_a_script_config(script):
    script.touch()
    result = cli("launch", "fleet.yaml", "script=code/train.py", "--dry-run", "--json", "--", "a=b")
    assert json.loads(result.stdout)["command"] == [str(script), "a=b"]
    assert "no checkpoint" in cli("collect", *LAUNCH[1:]).stdout
    with pytest.raises(ConfigError, match="needs a recipe"):
        cli("profile", "fleet.yaml", "script=code/train.py")


def test_arguments_after_dashes_remain_overrides_for_a_recipe():
    with pytest.raises(ConfigError, match="run other is not running"):
        cli("launch", "demo", "--stop", "--", "name=other")


def test_remote_slurm_cluster_finds_its_script_and_ignores_an_earlier_completion(script, monkeypatch):
    directory = Path("runs/own/ada")
    jobs = []
    mark_script_finished(directory)
    topology = "topology={clusters: [{name: ada, processes: 1, start: {slurm: {}}}]}"
    request = {
        "recipe": load_config("fleet.yaml", ["script=/laptop/code/train.py", topology]).dump(),
        "relative_script": "code/train.py",
        "token": write_token(directory),
        "cluster": "ada",
        "coordinator": "localhost:1",
        "secret": "",
        "notice_s": 30,
    }
    monkeypatch.setattr(agent, "_watch_stdin", lambda: None)
    monkeypatch.setattr(slurm, "submit", lambda job_script, _: jobs.append(job_script) or "1")
    monkeypatch.setattr(slurm, "_state", lambda _: mark_script_finished(directory) or "COMPLETED")
    monkeypatch.setattr(slurm.subprocess, "run", lambda *_, **__: None)
    agent.run_cluster(request, None)
    assert len(jobs) == 1
    assert load_config(directory / ".launched.yaml").script == str(script)
