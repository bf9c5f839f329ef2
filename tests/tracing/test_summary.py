"""The summary of traces whose values are known. The events have the form that Kineto gives them."""

from __future__ import annotations

import gzip
import json
from pathlib import Path
from typing import Any

import pytest

from moe_fragment.tracing.messages import TraceError
from moe_fragment.tracing.summary import summarize_trace

BASE_US = 787_725_641_350.921


def event(category: str, name: str, start_ms: float, end_ms: float, thread: int = 1) -> dict[str, Any]:
    times = {"ts": BASE_US + 1e3 * start_ms, "dur": 1e3 * (end_ms - start_ms)}
    return {
        "ph": "X",
        "cat": category,
        "name": name,
        "pid": 0,
        "tid": thread,
        **times,
        "args": {"External id": 1},
    }


def write(path: Path, *events: dict[str, Any]) -> Path:
    metadata = {"ph": "M", "name": "process_name", "pid": 0, "tid": 0, "args": {"name": "python"}}
    path.write_bytes(gzip.compress(json.dumps({"traceEvents": [metadata, *events]}).encode()))
    return path


def test_streams_overlap_and_nccl_is_not_busy_time(tmp_path: Path) -> None:
    summary = summarize_trace(
        write(
            tmp_path / "trace.json.gz",
            event("Trace", "PyTorch Profiler (0)", -500, 900),
            event("user_annotation", "step 4", 0, 100),
            event("gpu_user_annotation", "forward", 10, 90, thread=7),
            event("cuda_runtime", "cudaLaunchKernel", 1, 2),
            event("kernel", "gemm", 10, 30, thread=7),
            event("gpu_memcpy", "Memcpy DtoH", 25, 35, thread=8),
            event("kernel", "gemm", 50, 70, thread=7),
            event("kernel", "ncclDevKernel_AllReduce_Sum_f32_RING_LL", 60, 90, thread=9),
        )
    )
    assert summary.has_kernels
    assert (summary.duration_s, summary.busy_s, summary.communication_s) == pytest.approx((0.1, 0.045, 0.02))
    assert summary.calls == 4
    assert (summary.top[0].name, summary.top[0].calls) == ("gemm", 2)
    assert [total.seconds for total in summary.top] == pytest.approx([0.04, 0.03, 0.01])


def test_operators_exclude_their_children_and_waits(tmp_path: Path) -> None:
    summary = summarize_trace(
        write(
            tmp_path / "trace.json.gz",
            event("user_annotation", "backward", 0, 100),
            event("cpu_op", "aten::mm", 0, 30),
            event("cpu_op", "MmBackward0", 0, 35),
            event("cpu_op", "DispatchBackward", 35, 95),
            event("user_annotation", "WAN wait", 40, 90),
            event("user_annotation", "gloo:all_reduce", 5, 20, thread=2),
        )
    )
    assert not summary.has_kernels
    assert {total.name: total.seconds for total in summary.top} == pytest.approx(
        {"aten::mm": 0.03, "DispatchBackward": 0.01, "MmBackward0": 0.005}
    )
    assert summary.busy_s == pytest.approx(0.045)


def test_compiled_graphs_are_named_after_their_region_or_phase(tmp_path: Path) -> None:
    summary = summarize_trace(
        write(
            tmp_path / "trace.json.gz",
            event("user_annotation", "optimizer", 0, 50),
            event("user_annotation", "Muon iteration", 0, 40),
            event("cpu_op", "## Call CompiledFxGraph flns36u5 ##", 0, 30),
            event("user_annotation", "backward", 50, 100),
            event("cpu_op", "## Call CompiledFxGraph fa7xk2 ##", 50, 60),
            event("cpu_op", "## Call CompiledFxGraph f3qzw9 ##", 60, 70),
        )
    )
    assert [(total.name, total.calls) for total in summary.top] == [
        ("compiled kernels of Muon iteration", 1),
        ("compiled kernels of backward", 2),
    ]


def test_damaged_and_empty_traces_are_errors(tmp_path: Path) -> None:
    path = write(tmp_path / "trace.json.gz")
    with pytest.raises(TraceError, match="holds no operators"):
        summarize_trace(path)
    path.write_bytes(path.read_bytes()[:-20])
    with pytest.raises(TraceError, match="cannot be read as a trace"):
        summarize_trace(path)
