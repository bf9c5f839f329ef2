"""The limit on failed merges, and the warning about slow links."""

from __future__ import annotations

import pytest

from moe_fragment.fabric import FleetError
from moe_fragment.sync import SyncConfig, SyncReport
from moe_fragment.sync.health import OuterStepFailures, outer_momentum_warning, slow_sync_warning
from tests.fleet.harness import topology_of


def test_only_a_merge_of_the_same_fragment_resets_its_count() -> None:
    failures, failed = OuterStepFailures(1), SyncReport(1, 0, "failed", reason="no route")
    for report in (failed, SyncReport(1, 0, "merged"), failed, SyncReport(1, 1, "merged")):
        failures.check([report])
    with pytest.raises(FleetError, match="2 times in a row.*no route"):
        failures.check([SyncReport(1, 0, "merged", experts=True), failed])


def test_slow_synchronization_is_announced() -> None:
    topology = topology_of((1, 1), bandwidth="1 Gbit/s")
    whole, trunk = [((0, 1), 30 * 10**9)], [((0, 1), 10**9)]
    diloco = SyncConfig(strategy="diloco", every=500)
    assert "120 GB from bob to ada every 500 steps, which takes 16 min" in str(
        slow_sync_warning(diloco, topology, whole)
    )
    assert "every step, which takes 32 s" in str(slow_sync_warning(SyncConfig(), topology, trunk))
    assert slow_sync_warning(diloco, topology, trunk) is None
    assert slow_sync_warning(SyncConfig(strategy="diloco", every=500, codec="int4"), topology, whole) is None
    sign = SyncConfig(strategy="diloco", every=500, codec="sign", error_feedback=1.0)
    assert "last sync is not compressed" in slow_sync_warning(sign, topology, whole)
    assert "120 GB from bob to ada, which takes 16 min" in slow_sync_warning(sign, topology, whole)
    assert slow_sync_warning(sign, topology, trunk) is None


def test_outer_momentum_is_reported_only_in_a_short_run() -> None:
    diloco = {"strategy": "diloco", "every": 10}
    assert "only 4 outer steps" in outer_momentum_warning(SyncConfig(**diloco), 35)
    assert outer_momentum_warning(SyncConfig(**diloco), 5000) is None
    for harmless in ({}, {"strategy": "local_sgd"}, diloco | {"outer": {"auto_scale": True}}):
        assert outer_momentum_warning(SyncConfig(**harmless), 35) is None
