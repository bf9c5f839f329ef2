"""The report describes cross-cluster pipelines and frozen replicas as what they are."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from moe_fragment.placement import Placement
from moe_fragment.viz import write_page
from tests.diagnosis.synthetic_logs import during, event, write_demo_log, write_log

pytestmark = pytest.mark.slow


def test_pipeline_has_an_outage_and_no_trunk_sync(tmp_path: Path) -> None:
    lost = event(5, "ada", "gone", "cluster bob is gone (it closed the link); the pipeline waits for it")
    run = write_log(tmp_path, event(1, "ada", "chain"), lost, event(5, "ada", "resumed"), steps=9)
    page = write_page(run).read_text().lower()
    assert "trunk sync" not in page
    assert "all-reduce" not in page
    for text in ("cross-cluster pipeline", "waited for bob", "of it activations"):
        assert text in page


def test_replica_exchange_sends_no_tokens(tmp_path: Path) -> None:
    replicas = during(1, 100, replica_bytes=5e6, replica_age=12)
    run = write_demo_log(tmp_path, replicas, overrides=["experts.exchange=replicas"])
    placement = Placement(clusters=("alpha", "beta"), num_experts=4, layers={0: ((0, 1), (2, 3))})
    (run / "alpha" / "placement.json").write_text(json.dumps(placement.to_dict()))
    page = write_page(run).read_text()
    assert "leave their cluster" not in page
    for text in ("pairs use frozen replicas", "trunk and frozen replicas", "memory of frozen replicas"):
        assert text in page
