"""The package works with a Python that was built against old Linux headers, as conda-forge's 3.11.7 was."""

import mmap
import runpy
import time

import torch

from moe_fragment.checkpoint.staging import StagingBuffers
from moe_fragment.coordination import lease

LINUX_CLOCK_BOOTTIME = getattr(time, "CLOCK_BOOTTIME", 7)


def test_snapshot_does_not_need_huge_pages(monkeypatch):
    monkeypatch.delattr(mmap, "MADV_HUGEPAGE", raising=False)
    weight = torch.arange(100.0)
    snapshot = StagingBuffers().snapshot({"weight": weight})["weight"]
    assert torch.equal(torch.cat(list(snapshot.chunks)).view(torch.float32), weight)


def test_lease_clock_counts_the_time_in_suspend(monkeypatch):
    monkeypatch.delattr(time, "CLOCK_BOOTTIME", raising=False)
    lease_clock = runpy.run_path(lease.__file__)["lease_clock"]
    times_s = {time.CLOCK_MONOTONIC: 10.0, LINUX_CLOCK_BOOTTIME: 3610.0}
    with monkeypatch.context() as patch:
        patch.setattr(time, "clock_gettime", times_s.__getitem__)
        assert lease_clock() == 3610.0
