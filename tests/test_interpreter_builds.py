"""The package works with a Python that was built against old Linux headers, as conda-forge's 3.11.7 was."""

import mmap
import os
import runpy
import sys
import time

import torch

from moe_fragment.checkpoint.staging import StagingBuffers
from moe_fragment.coordination import lease
from moe_fragment.launch.platforms.clients.local import LocalClient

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


def test_local_job_gets_its_own_session_without_posix_spawn(monkeypatch, tmp_path):
    monkeypatch.delattr(os, "posix_spawn")  # such builds refuse its argument `setsid`
    program = tmp_path / "python"
    program.write_text(
        f"#!{sys.executable} -S\nimport sys, time\nprint(*sys.argv[1:], file=sys.stderr)\ntime.sleep(600)\n"
    )
    program.chmod(0o755)
    monkeypatch.setattr(sys, "executable", str(program))
    client = LocalClient("run-here", tmp_path / "here.log")
    client.log.write_text("an earlier job\n")
    client.start(["join"], tmp_path / "secret")
    try:
        while not client.log.read_text().endswith("join\n"):
            time.sleep(0.01)
        assert client.log.read_text() == "an earlier job\n-m moe_fragment.cli join\n"
        assert client.state() == "active"
        pid = int((tmp_path / "here.pid").read_text())
        assert os.getsid(pid) == pid
    finally:
        client.cancel()
    while client.state() == "active":
        time.sleep(0.01)
