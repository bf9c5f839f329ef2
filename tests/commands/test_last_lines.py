"""No command succeeds with stale experts or saved steps left out unless its last lines say so.

The runs are synthetic, and only the calls that would train are replaced. `tests/export/test_outage.py` covers `export`.
"""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from unittest import mock

import pytest
from typer.testing import CliRunner

from moe_fragment.cli import app
from moe_fragment.launch.attach import DetachInterrupt
from moe_fragment.observe.run_warnings import run_warnings
from tests.damage import DAMAGES, damage
from tests.diagnosis.synthetic_logs import event, outage, write_demo_log
from tests.remote_storage import disks

RUN = Path("runs/demo")
RESTORED = event(60, "alpha", "peer_restored", cluster="beta", experts_step=30)
STALE = "Cluster beta holds stale experts: they missed 30 of 100 steps"
both_formats = pytest.mark.parametrize("flags", ["", "--json"])


@pytest.fixture(autouse=True)
def _work_in_tmp_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COLUMNS", "500")


def save(absent: tuple[str, ...] = (), **steps: int) -> None:
    for cluster, step in steps.items():
        disks.save(RUN / cluster, step, ("alpha", "beta"), sync={"ended": True}, absent=absent)


def last_line(command: str) -> str:
    """Run a command that must succeed. Return its last line on a terminal, which must be in the JSON output too."""
    result = CliRunner().invoke(app, command, catch_exceptions=False)
    assert result.exit_code == 0, result.output
    line = result.output.splitlines()[-1]
    if "--json" in command:
        assert line == f"warning: {json.loads(result.stdout)['warnings'][-1]}"
    return line


@both_formats
@pytest.mark.parametrize(
    "command",
    [
        "demo train.steps=100 --quiet",
        "launch demo train.steps=100",
        "launch demo --stop",
        "launch demo --detach",
        "collect demo",
        "report runs/demo",
        pytest.param("report runs/demo --html", marks=pytest.mark.slow),
        "diagnose runs/demo",
    ],
)
def test_stale_experts(command: str, flags: str) -> None:
    write_demo_log(RUN, *outage(41, 60, "beta", "replicas"), RESTORED, overrides=["train.steps=100"])
    shutil.copy(RUN / "alpha" / "recipe.yaml", RUN / "beta")
    save(alpha=100, beta=100)
    with mock.patch.multiple("moe_fragment.launch.attach", stop=mock.DEFAULT, detach=lambda *_: (1, "log")):
        assert STALE in last_line(f"{command} {flags}")


@both_formats
@pytest.mark.parametrize("has_returned", [True, False])
def test_join_knows_from_its_own_log(flags: str, has_returned: bool) -> None:
    write_demo_log(
        RUN, *outage(41, 60 if has_returned else 100, "beta", "replicas"), *[RESTORED] * has_returned
    )
    shutil.rmtree(RUN / "beta")
    outcome = {"run_dir": str(RUN), "cluster": "alpha", "step": 100, "complete": True}
    with mock.patch("moe_fragment.launch.join.join", return_value=outcome):
        line = last_line(f"join demo alpha {flags}")
    assert (
        STALE if has_returned else "beta has been absent since step 41 of 100, so its experts are stale"
    ) in line


def test_leaving_an_attached_run() -> None:
    write_demo_log(RUN, RESTORED)
    with mock.patch("moe_fragment.launch.launch", side_effect=DetachInterrupt("run demo keeps running")):
        assert STALE in last_line("launch demo")


@both_formats
def test_collect_names_the_steps_left_out(flags: str) -> None:
    write_demo_log(RUN, *outage(41, 100, "beta", "replicas"))
    save(alpha=30, beta=30)
    save(alpha=100)
    assert "Steps 31 to 100 are left out" in last_line(f"collect demo {flags}")
    save(absent=("beta",), alpha=110)
    assert "The experts of cluster beta are from step 30, 80 steps older" in last_line("collect demo")


@both_formats
def test_sweep(tmp_path: Path, flags: str) -> None:
    from tests.sweep.sweeps import fake_run, load

    (job,) = load(tmp_path).jobs
    steps = job.recipe.train.steps
    fake_run(job, losses=[3.0] * steps, trunk_bytes=1)
    healed = {"time": 1.0, "step": steps, "kind": "healed", "message": "", "fields": {"experts_step": 0}}
    (job.recipe.run_directory / "bob" / "events.jsonl").write_text(json.dumps(healed) + "\n")
    assert f"run {job.label}: Cluster bob holds untrained experts" in last_line(f"sweep sweep.yaml {flags}")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("cluster", "rank", "store", "warns"),
    [("alpha", 0, True, True), ("beta", 0, True, False), ("beta", 0, None, True), ("beta", 1, None, False)],
)
def test_one_rank_warns_under_a_deepspeed_launcher(
    capsys: pytest.CaptureFixture[str], cluster: str, rank: int, store: bool | None, warns: bool
) -> None:
    from moe_fragment.train.main import main

    write_demo_log(RUN, RESTORED)
    world = mock.Mock(cluster=cluster, local_rank=rank, store=store)
    with (
        mock.patch("moe_fragment.train.main.init_world", return_value=world),
        mock.patch("moe_fragment.train.trainer.train_recipe"),
        mock.patch("os._exit") as exit_process,
    ):
        main(["--recipe", "demo"])
    exit_process.assert_called_once_with(0)
    assert (STALE in capsys.readouterr().err.strip().rpartition("\n")[2]) == warns


@pytest.mark.parametrize("how", DAMAGES)
@pytest.mark.parametrize("file", ["schema.json", "metrics.jsonl", "events.jsonl"])
def test_a_damaged_log_does_not_hide_the_warning(file: str, how: str) -> None:
    damage(write_demo_log(RUN, RESTORED) / "beta" / file, how)
    assert STALE in run_warnings(RUN, 100)[0]
