"""Logging absent clusters, and reopening a damaged run directory."""

from __future__ import annotations

import errno
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from moe_fragment.fabric import OK
from moe_fragment.launch.preemption import NOW, STAY, PreemptionNotice
from moe_fragment.observe import RunLog
from moe_fragment.runtime.monitoring.log_writer import LogWriter
from moe_fragment.runtime.monitoring.metrics import Measurements
from moe_fragment.runtime.optimizer_step import StepReport
from moe_fragment.schema import ConfigError
from moe_fragment.train.resume_checks import learning_rate_warning
from tests.damage import DAMAGES, damage, unpickle_markers
from tests.train.runs import load, recipe_for

NAMES = ("ada", "bob")
SHAPE: dict[str, Any] = {"layers": 1, "experts": 2, "emulated": False}


def test_absent_clusters_are_logged_and_shown(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    measured = Measurements(
        {"remote_pairs": 1.0, "local_pairs": 1.0}, {}, np.ones((1, 2), np.int64), np.ones((1, 2), np.int64)
    )
    report = StepReport(OK, 2.0, 10, 1.0, cluster_tokens=5, cluster_loss=2.0, step_s=0.5)
    writer = LogWriter(tmp_path / "ada", "ada", NAMES)
    writer.open(None, {}, **SHAPE)
    writer.show_progress(4, "demo", emulated=False)
    for step, absent in ((1, ()), (2, ("bob",)), (3, ("bob",)), (4, ("bob",))):
        writer.step(step, report, measured, 0.1, absent)
    writer.close()
    assert RunLog(tmp_path).absent["step"].tolist() == [2, 3, 4]
    assert "step 4 of 4, without bob since 2" in capsys.readouterr().err


def test_traffic_is_averaged_over_the_sync_interval(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    counts = np.ones((1, 2), np.int64)
    report = StepReport(OK, 2.0, 10, 1.0, cluster_tokens=5, cluster_loss=2.0, step_s=0.5)
    writer = LogWriter(tmp_path / "ada", "ada", NAMES, sync_every=4)
    writer.show_progress(6, "demo", emulated=False)
    for step in range(1, 7):
        traffic = {"bob": {"sync": {"sent": 8000 if step == 4 else 0, "received": 0}}}
        writer.step(
            step,
            report,
            Measurements({"remote_pairs": 0.0, "local_pairs": 1.0}, traffic, counts, counts),
            0.1,
        )
    writer.close()
    assert "2 kB/step" in capsys.readouterr().err.splitlines()[-1]


@pytest.mark.parametrize("how", DAMAGES)
def test_resume_with_damaged_files(tmp_path: Path, how: str) -> None:
    """Damaged files are rewritten. Only an unwritable file is an error, which names the file."""
    files = {
        "recipe.yaml": "train: {batch: 1, learning_rate: 0.1}\n",
        "topology.yaml": "clusters: 2\n",
        "placement.json": "{}\n",
    }
    recipe = load(recipe_for(tmp_path, steps=9))
    for name in (*files, "schema.json", "notice"):
        directory = tmp_path / name
        writer, notice = LogWriter(directory, "ada", NAMES), PreemptionNotice(directory)
        writer.open(None, files, **SHAPE)
        writer.close()
        notice.begin()
        notice.write(NOW)
        damage(directory / name, how)
        assert not recipe.is_in(directory / "recipe.yaml")
        assert learning_rate_warning(directory, recipe.train, 3) is None or name != "recipe.yaml"
        assert notice.read() == (STAY if name == "notice" and how != "huge numbers" else NOW)
        if how == "directory":
            begin = notice.begin if name == "notice" else partial(writer.open, 3, files, **SHAPE)
            with pytest.raises(ConfigError, match=str(directory / name)):
                begin()
            writer.close()
            continue
        writer.open(3, files, **SHAPE)
        writer.close()
        notice.begin()
        assert notice.read() == STAY
        assert {file: (directory / file).read_text() for file in files} == files
        assert len(RunLog(directory).events) == 1 + (name == "schema.json")
    assert not unpickle_markers(tmp_path)


def test_resuming_on_a_full_disk_keeps_the_recorded_recipe(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = {"recipe.yaml": "name: first\n"}
    writer = LogWriter(tmp_path, "ada", NAMES)
    writer.open(None, files, **SHAPE)
    writer.close()
    write_text = Path.write_text

    def write_to_full_disk(path: Path, text: str, **options: Any) -> int:
        if "recipe.yaml" not in path.name:
            return write_text(path, text, **options)
        path.write_bytes(b"")
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(Path, "write_text", write_to_full_disk)
    writer = LogWriter(tmp_path, "ada", NAMES)
    with pytest.raises(ConfigError, match="No space left on device"):
        writer.open(0, files, **SHAPE)
    writer.close()
    assert (tmp_path / "recipe.yaml").read_text() == files["recipe.yaml"]
