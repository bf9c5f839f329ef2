"""Faults at seeded random times lose no committed work.

This is a short form of `python -m benchmarks.fault_tolerance.faults`, which covers more faults and fleets.
"""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from benchmarks.fault_tolerance.fault_checks import effective_steps
from benchmarks.fault_tolerance.fault_fleets import SETTINGS
from benchmarks.fault_tolerance.faults import put_to_the_test
from tests.patience import scale_timeout, scale_wait

KINDS = ("a rank killed", "a cluster killed, its disk lost", "a rank frozen", "a rank paused")
FLEET, SEED, FAULTS = "2 + 1 ranks, DiLoCo", 1, 3


def test_committed_steps_of_a_lost_cluster() -> None:
    """Outer steps follow steps 5, 10 and 15, and the last fails. Bob is lost after step 7 and rejoins at 13."""
    logs: dict[tuple[str, str], list[dict[str, Any]]] = {
        ("ada", "metrics"): [
            {"step": step, "absent": ["bob"] if 7 < step < 13 else []} for step in range(1, 18)
        ],
        ("bob", "metrics"): [{"step": step} for step in (*range(1, 9), *range(13, 18))],
        ("ada", "events"): [
            {"kind": "joined", "step": 12, "message": "cluster bob joined at step 13"},
            {"kind": "sync_failed", "step": 15},
        ],
    }
    run: Any = SimpleNamespace(
        setting=SETTINGS[FLEET],
        rows=lambda cluster, log: logs.get((cluster, log), []),
        steps=lambda cluster: logs[cluster, "metrics"],
    )
    assert effective_steps(run, "bob", 17) == [1, 2, 3, 4, 5, 13, 14, 15, 16, 17]
    assert effective_steps(run, "ada", 17) == [*range(1, 18)]


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("fleet", "kinds", "faults"),
    [
        (FLEET, KINDS, FAULTS),
        (
            "2 + 1 ranks, frozen replicas, DiLoCo",
            ("a rank frozen", "a cluster killed, its run directory deleted"),
            2,
        ),
    ],
    ids=["token-dispatch", "frozen-replicas"],
)
def test_no_committed_work_is_lost(fleet, kinds, faults, tmp_path) -> None:
    setting = replace(
        SETTINGS[fleet],
        disks=False,
        heartbeat_s=min(scale_wait(3.0), 50.0),
        patience_s=scale_timeout(60.0),
    )
    rows, wrong = put_to_the_test(setting, faults, 1.0, str(SEED), kinds, keep=tmp_path / "logs")
    faulted = "; ".join(
        f"{row['fault']} ({row['cluster']}, {row['moment'] or 'at any time'})" for row in rows
    )
    assert not wrong, f"seed {SEED}: {faulted}: " + "\n".join(wrong)
    assert len(rows) == faults
