"""Tests that diagnosis attributes anomalies to causes by their evidence, and tolerates incomplete logs."""

from __future__ import annotations

import json
import math
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from moe_fragment.diagnosis import diagnose
from moe_fragment.diagnosis.render import print_diagnosis
from moe_fragment.observe import RunLogError, RunWriter
from tests.damage import DAMAGES, damage
from tests.diagnosis.synthetic_logs import NAMES, Change, during, event, write_log
from tests.patience import scale_timeout

ROOT = Path(__file__).parents[2]
SPIKE, SLOW = during(44, 46, loss=2.0), during(41, 60, step_s=2.0)
FLIP = event(44, "bob", "weights_changed", rank=1, weights="lm_head.weight", bit=30)


def evaluation(step: int, *losses: float, trunks: tuple[int, ...] = (7, 7, 7)) -> list[Change]:
    return [
        event(step, name, "evaluation", recomputed=[loss], trunk=trunk, bits=32)
        for name, loss, trunk in zip(NAMES, losses, trunks, strict=True)
    ]


def saves(cyd_s: float) -> list[Change]:
    return [
        event(step, name, "checkpoint", took_s=cyd_s if name == "cyd" else 0.5)
        for step in (25, 50, 75)
        for name in NAMES
    ]


def outer_steps(*without: int) -> list[Change]:
    return [during(step, step, "ada", trunk_behind=0) for step in range(4, 101, 4) if step not in without]


CASES: dict[str, tuple[list[Change], str, tuple[str, ...]]] = {
    "spike by itself": ([SPIKE], "unknown", ()),
    "spike, odd text": ([SPIKE, during(44, 46, "cyd", data_surprise=3.0)], "bad_data", ("cyd",)),
    "a norm that stays high": ([during(44, 63, "ada", grad_norm=20.0)], "unknown", ()),
    "a norm of a hundred times": ([during(44, 44, "ada", grad_norm=200.0)], "unknown", ()),
    "a short high norm, odd text": (
        [during(44, 46, "cyd", grad_norm=12.0, data_surprise=3.0)],
        "bad_data",
        ("cyd",),
    ),
    "shuffled text": ([during(44, 46, "cyd", data_surprise=1.5, data_order=-1.5)], "bad_data", ("cyd",)),
    "spike, changed weights": ([SPIKE, FLIP], "flipped_bit", ("bob",)),
    "spike, a codec's bad step": (
        [SPIKE, during(1, 100, codec_error=0.01), during(44, 44, codec_error=0.3)],
        "coarse_codec",
        (),
    ),
    "spike, late push": (
        [SPIKE, during(30, 30, trunk_behind=1), during(40, 40, "ada", trunk_behind=12)],
        "stale_merge",
        ("ada",),
    ),
    "a push far behind": (
        [*outer_steps(40), during(40, 40, "ada", trunk_behind=16)],
        "stale_merge",
        ("ada",),
    ),
    "a push of a quick cluster lies": (
        [*outer_steps(*range(24, 61)), during(60, 60, "ada", trunk_behind=2)],
        "stale_merge",
        ("ada",),
    ),
    "spike after a merge": ([during(51, 53, loss=2.0)], "harmful_merge", ()),
    "spike, other numbers": (
        [SPIKE, *evaluation(30, 3, 3, 3), *evaluation(60, 3, 3.1, 3)],
        "wrong_arithmetic",
        ("bob",),
    ),
    "spike, other trunks": ([SPIKE, *evaluation(60, 3, 3.1, 3, trunks=(7, 8, 7))], "unknown", ()),
    "spike, cluster away": ([SPIKE, during(44, 60, absent=("cyd",))], "lost_cluster", ("cyd",)),
    "schedules differ": (
        [during(41, 100, "ada", learning_rate=0.1, applied_learning_rate=0.1)],
        "wrong_rate",
        ("ada",),
    ),
    "not finite": (
        [during(44, 44, "bob", loss=math.nan), event(44, None, "step_skipped", "given up")],
        "overflow",
        (),
    ),
    "a gradient is not finite": ([event(44, None, "step_skipped", "given up")], "overflow", ()),
    "a failed step": ([event(44, None, "step_discarded", "cluster bob closed the link")], "failing_link", ()),
    "slow, reading": ([SLOW, during(41, 60, "bob", read_s=2.0, compute_s=2.0)], "slow_disk", ("bob",)),
    "slow, computing": ([SLOW, during(41, 60, "bob", compute_s=2.0)], "slow_host", ("bob",)),
    "slow, a link": ([SLOW, during(41, 60, "cyd", link_0_s=2.0)], "slow_link", ("ada", "cyd")),
    "a little slow, a link": (
        [during(41, 60, step_s=0.3), during(41, 60, "cyd", link_0_s=0.3)],
        "slow_link",
        ("ada", "cyd"),
    ),
    "a large residual": ([during(100, 100, codec_error=0.85, error_feedback_norm=31.0)], "coarse_codec", ()),
    "slow, saving": (saves(20.0), "slow_disk", ("cyd",)),
    "a stall": ([during(45, 45, step_s=60.0), during(45, 45, "ada", compute_s=60.0)], "slow_host", ("ada",)),
    "slow by itself": ([during(41, 60, step_s=9.0)], "unknown", ()),
}
"""For each case: changes to a healthy run, the expected cause, and the expected clusters."""
HARMLESS: dict[str, list[Change]] = {
    "nothing": [],
    "odd text that does no harm": [during(44, 46, "cyd", data_surprise=3.0)],
    "another language that does no harm": [during(44, 46, "cyd", data_surprise=5.0, data_order=-1.5)],
    "random tokens all along": [during(1, 100, data_order=-1.5)],
    "a short high norm": [during(44, 46, "ada", grad_norm=12.0)],
    "a narrow codec with error feedback": [during(1, 100, codec_error=0.98, error_feedback_norm=9.0)],
    "the residual outlasts the learning rate": [
        during(91, 100, learning_rate=-0.0099, applied_learning_rate=-0.0099),
        during(100, 100, codec_error=0.85, error_feedback_norm=31.0),
    ],
    "a push misses some merges": [*outer_steps(40), during(40, 40, "ada", trunk_behind=9)],
    "a push is pending while no outer step runs": outer_steps(*range(24, 60)),
    "rounding": evaluation(60, 3, 3.00001, 3),
    "a hiccup": [during(45, 45, step_s=2.0), during(45, 45, "ada", compute_s=2.0)],
    "a slow link that nobody waits for": [during(41, 60, "cyd", link_0_s=2.0)],
    "checkpoints": saves(0.9),
}


@pytest.mark.parametrize("case", CASES)
def test_evidence_decides(tmp_path: Path, case: str) -> None:
    changes, cause, clusters = CASES[case]
    result = diagnose(write_log(tmp_path, *changes))
    assert [(item.cause, item.clusters) for item in result.findings] == [(cause, clusters)]
    assert json.loads(json.dumps(result.to_dict(), allow_nan=False))["findings"][0]["advice"]


@pytest.mark.parametrize("case", HARMLESS)
def test_silence(tmp_path: Path, case: str) -> None:
    assert diagnose(write_log(tmp_path, *HARMLESS[case])).findings == ()


def test_numerical_faults_rank_first_and_other_causes_are_ruled_out(tmp_path: Path) -> None:
    early = during(11, 30, step_s=2.0), during(11, 30, "bob", compute_s=2.0)
    first, second = diagnose(
        write_log(tmp_path, *early, SPIKE, FLIP, during(1, 100, codec_error=0.01))
    ).findings
    assert (first.cause, first.place, second.cause) == ("flipped_bit", "rank 1 of cluster bob", "slow_host")
    assert [(item.kind, item.first_step, item.last_step) for item in first.anomalies] == [("loss", 44, 46)]
    assert {"data statistics were normal", "the codec error was at most 1.0%"} <= set(first.ruled_out)
    assert "no weight corruption was detected" not in first.ruled_out
    assert second.lost_s == pytest.approx(40, rel=0.05)


def test_low_contribution_is_attributed_to_a_straggler(tmp_path: Path) -> None:
    slow = during(41, 100, "bob", tokens=-900), during(41, 100, "ada", tokens=900, compute_s=0.7)
    (result,) = diagnose(write_log(tmp_path, *slow)).findings
    assert (result.cause, result.clusters) == ("slow_host", ("bob",))
    assert "little" in {item.kind for item in result.anomalies}


def test_rolled_back_events_are_ignored(tmp_path: Path) -> None:
    write_log(tmp_path, FLIP)
    RunWriter(
        tmp_path / "bob", cluster="bob", clusters=NAMES, layers=1, experts=4, emulated=False, resume_step=40
    ).close()
    assert diagnose(tmp_path).findings == ()


def test_finding_names_the_host(tmp_path: Path) -> None:
    hosts = [{"host": "one", "slots": 1}, {"host": "two", "slots": 1}]
    links = [{"between": ["ada", "bob"], "bandwidth": "1 Gbit/s", "rtt": "1 ms"}]
    fleet = {"clusters": [{"name": "ada", "processes": 1}, {"name": "bob", "hosts": hosts}], "links": links}
    (write_log(tmp_path, FLIP, names=NAMES[:2]) / "ada" / "topology.yaml").write_text(json.dumps(fleet))
    assert diagnose(tmp_path).findings[0].place == "rank 1 of cluster bob (host two)"


def test_log_text_is_not_interpreted_as_markup(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    odd = event(44, "bob", "weights_changed", rank=0, weights="[red]w[/x]\x1b[2J", bit="?")
    print_diagnosis(
        diagnose(write_log(tmp_path, odd, event(60, None, "evaluation", recomputed={"a": 1}, bits=[])))
    )
    assert "[red]w[/x] [2J" in capsys.readouterr().out


@pytest.mark.parametrize("how", [how for how in DAMAGES if how != "directory"])
def test_a_damaged_log_is_read_as_far_as_it_goes(tmp_path: Path, how: str) -> None:
    """Corrupts ada's metrics and the other files of cyd."""
    write_log(tmp_path, SPIKE, FLIP, *evaluation(48, 3, 3, 3), steps=50)
    (tmp_path / "cyd" / "topology.yaml").write_text("clusters: 2\n")
    damage(tmp_path / "ada" / "metrics.jsonl", how)
    for name in ("events.jsonl", "load.bin", "wan.bin", "topology.yaml"):
        damage(tmp_path / "cyd" / name, how)
    assert diagnose(tmp_path).findings[0].cause == "flipped_bit"


def test_short_and_partial_logs(tmp_path: Path) -> None:
    with pytest.raises(RunLogError, match="no step has been recorded yet"):
        diagnose(write_log(tmp_path / "none", steps=0))
    assert "too few steps" in diagnose(write_log(tmp_path / "one", steps=1)).unseen[-1]
    assert diagnose(write_log(tmp_path / "alone", SPIKE, names=("ada",))).findings[0].cause == "unknown"
    result = diagnose(write_log(tmp_path / "all", FLIP) / "bob")
    assert (result.findings[0].cause, result.unseen[0]) == (
        "flipped_bit",
        "The log of ada and cyd is missing.",
    )


def test_logs_of_earlier_versions(tmp_path: Path) -> None:
    with tarfile.open(ROOT / "tests" / "released" / "runs.tar.xz") as packed:
        packed.extractall(tmp_path)
    runs = [
        *(tmp_path / "runs" / "released").glob("*-s0"),
        ROOT / "notebooks" / "recorded" / "three-clusters",
    ]
    assert len(runs) == 3
    for result in map(diagnose, runs):
        assert result.findings == ()
        assert result.unseen[0].startswith("This log is from an earlier version")


def test_the_command_needs_no_torch(tmp_path: Path) -> None:
    code = "import sys; sys.modules['torch'] = None; from moe_fragment.cli import main; main()"
    command = [sys.executable, "-c", code, "diagnose", str(write_log(tmp_path, SPIKE, FLIP)), "--json"]
    result = subprocess.run(command, capture_output=True, text=True, timeout=scale_timeout(60))
    assert result.returncode == 0, result.stderr
    assert json.loads(result.stdout)["findings"][0]["anomalies"][0]["kind"] == "loss"
