"""`status` shows dead and overloaded experts, the loss of each source, and MFU."""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest

from moe_fragment.observe.layout import Schema
from moe_fragment.status import fleet_status, render_status

RECORDED = Path(__file__).parents[2] / "notebooks" / "recorded" / "three-clusters"


@pytest.fixture
def run(tmp_path):
    return shutil.copytree(RECORDED, tmp_path / "run")


def change_rows(path, **fields):
    rows = [json.loads(line) | fields for line in path.read_text().splitlines()]
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))


def test_collapsed_routing_is_shown(run):
    for path in run.glob("*/load.bin"):
        schema = Schema.read(path.parent)
        records = np.fromfile(path, schema.records()["load.bin"])
        records["values"] = 500
        records["values"][-20:, 0, 1:] = 0
        path.write_bytes(records.tobytes() + b"an unfinished record"[:9])
    total = schema.layers * schema.experts
    status = fleet_status(run)
    assert status["experts"] == {"total": total, "dead": schema.experts - 1, "overloaded": 1}
    assert f"{schema.experts - 1} of {total} dead, 1 overloaded" in render_status(status)


def test_sources_and_utilization(run):
    for cluster in run.glob("*/"):
        change_rows(cluster / "metrics.jsonl", mfu=0.25)
        change_rows(cluster / "evaluations.jsonl", **{"metric_web/loss": 2.5, "metric_code/loss": 1.5})
    text = render_status(fleet_status(run))
    assert "web 2.5000, code 1.5000" in text
    assert "25.0 %" in text
