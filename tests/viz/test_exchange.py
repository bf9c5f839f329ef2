"""Tests for `ExchangeView`."""

from __future__ import annotations

from pathlib import Path

import pytest

from moe_fragment.viz import ExchangeView, ViewError

TABLE = """run,seed,status,eval_loss,dispatch_bytes_per_step,combine_bytes_per_step,trunk_bytes_per_step,\
weight_memory_bytes,gradient_memory_bytes,optimizer_memory_bytes,sync_memory_bytes,replica_memory_bytes
whole,0,complete,1.5,0,0,5e6,4e6,4e6,8e6,8e6,0
whole,1,complete,2.5,0,0,5e6,4e6,4e6,8e6,8e6,0
pinned,0,complete,2.1,6e6,3e6,1e6,1e6,1e6,2e6,1.5e6,5e5
pinned,1,failed,,,,,,,,,
later,0,not run,,,,,,,,,
"""


def open_view(home: Path, text: str) -> ExchangeView:
    (home / "table.csv").write_text(text)
    return ExchangeView(home)


def test_complete_runs_are_averaged_over_seeds_and_compared_with_the_first(tmp_path: Path) -> None:
    panels = open_view(tmp_path, TABLE).panels
    assert panels["loss"].names == ("whole", "pinned")
    assert panels["loss"].texts == ("2.00", "2.10")
    assert panels["traffic"].texts == ("5.00", "10.00")
    assert {label: lengths[1] for label, lengths, _ in panels["memory"].parts} == {
        "weights": 1,
        "gradients": 1,
        "optimizer": 2,
        "sync state": 1.5,
        "frozen replicas": 0.5,
    }
    assert panels["relative"].rows[1] == ("pinned", "1.050", "2.000", "0.250")


def test_first_run_without_traffic_gives_no_traffic_ratio(tmp_path: Path) -> None:
    view = open_view(tmp_path, TABLE.replace(",5e6", ",0"))
    assert view.panels["relative"].rows[1] == ("pinned", "1.050", "-", "0.250")


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (TABLE.replace("complete", "failed"), "no run is complete"),
        (TABLE.splitlines()[0], "no run is complete"),
        (TABLE.replace("5e5", "500 kB"), "expected numbers in the column 'replica_memory_bytes'"),
        (TABLE.replace("_memory", ""), "no column 'weight_memory_bytes'; rerun `moe-fragment sweep`"),
    ],
    ids=["failed", "empty", "text", "older table"],
)
def test_invalid_table_raises_view_error(tmp_path: Path, text: str, message: str) -> None:
    with pytest.raises(ViewError, match=message):
        open_view(tmp_path, text)
