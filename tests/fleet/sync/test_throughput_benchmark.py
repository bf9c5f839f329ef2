"""Tests that `benchmarks.architecture.throughput` includes the trunk's sync in the steps that it times."""

from dataclasses import replace

import pytest

from benchmarks.architecture import throughput
from moe_fragment.planning.cost_model.parameters import count

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("method", "syncs"), [(throughput.REPLICATED, 1), (throughput.SHORTCUT, throughput.TURNS)]
)
def test_timed_steps_include_whole_syncs(method, syncs):
    setting = throughput.setting_of(method, clusters=2)
    workload = replace(setting.workload, batches=(4, 4), micro_batches=4)
    (turns,) = throughput.run_turns([replace(setting, workload=workload)], "emulated")
    sent = 1e6 * throughput.TURNS * throughput.megabytes(turns, ("trunk",))
    counts = count(workload.job().model)
    synced = counts.total if method == throughput.REPLICATED else counts.trunk
    assert sent == pytest.approx(syncs * synced, rel=0.1)
