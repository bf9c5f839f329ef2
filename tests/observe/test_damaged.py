"""Tests that readers and resumed runs tolerate corrupt log files."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from moe_fragment.observe import RunLog, RunLogError
from moe_fragment.observe.follow import Follower
from tests.damage import DAMAGES, damage, unpickle_markers
from tests.observe.test_run_log import CLUSTERS, open_writer, write_step

FILES = (
    "schema.json",
    "metrics.jsonl",
    "evaluations.jsonl",
    "events.jsonl",
    "traffic.bin",
    "load.bin",
    "wan.bin",
)


@pytest.mark.parametrize("how", DAMAGES)
@pytest.mark.parametrize("file", FILES)
def test_corrupt_file_is_tolerated(tmp_path: Path, file: str, how: str) -> None:
    for cluster in CLUSTERS:
        with open_writer(tmp_path, cluster) as writer:
            for step in (1, 2, 3):
                write_step(writer, step)
            writer.event("note", "all well")
            writer.evaluation(3, 1.0, 64)
    path = tmp_path / "berlin" / file
    damage(path, how)

    follower = Follower(tmp_path, CLUSTERS, since=0.0)
    follower.latest_status()
    follower.new_messages()
    try:
        RunLog(tmp_path).summary()
    except (RunLogError, IsADirectoryError) as error:
        assert str(path) in str(error)  # noqa: PT017 (it may be readable)

    try:
        with open_writer(tmp_path, resume_step=3) as writer:
            write_step(writer, 4, value=7)
    except (ValueError, OSError) as error:
        assert re.search(f"{tmp_path / 'berlin'}\\b", str(error))  # noqa: PT017
        assert how == "directory", error  # noqa: PT017
        return
    for cluster in CLUSTERS[1:]:
        with open_writer(tmp_path, cluster, resume_step=3) as writer:
            write_step(writer, 4, value=7)
    now = follower.latest_status()
    assert now is not None
    assert (now.step, now.loss) == (4, 7.0)
    log = RunLog(tmp_path)
    assert log.summary()["steps"] == 4
    assert log.traffic(steps=[4]).min() == log.load(steps=[4]).min() == 7
    assert not unpickle_markers(tmp_path)


@pytest.mark.parametrize("file", ["metrics.jsonl", "evaluations.jsonl", "events.jsonl"])
def test_mistyped_fields_are_tolerated(tmp_path: Path, file: str) -> None:
    strange = ["x", None, [], {"a": [1]}, -1, 0.5, True, 10**17, 10**40]
    for cluster in CLUSTERS[:2]:
        with open_writer(tmp_path, cluster, clusters=CLUSTERS[:2]) as writer:
            writer.step(1, {"loss": 1.0, "tokens": 2}, {}, [[0, 0]] * 2, [[0] * 4] * 2)
            writer.evaluation(1, 1.0, 64)
            writer.event("note", "all well")
    row = json.loads((tmp_path / "oslo" / file).read_text().splitlines()[0])
    row |= {"absent": ["berlin"], "step_s": 1.0} if file == "metrics.jsonl" else {}
    for name in row:
        with (tmp_path / "oslo" / file).open("a") as lines:
            lines.writelines(json.dumps({**row, name: value}) + "\n" for value in strange)
        follower = Follower(tmp_path, CLUSTERS[:2], since=0.0)
        follower.latest_status()
        follower.new_messages()
        RunLog(tmp_path).summary()
