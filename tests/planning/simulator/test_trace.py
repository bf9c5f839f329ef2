"""Tests that simulator traces meet Perfetto's format requirements."""

from __future__ import annotations

import json
from collections import defaultdict
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.simulator.step import Simulator
from moe_fragment.planning.simulator.trace import Trace
from tests.planning.simulator.test_simulator import JOB, candidate, fleet_of

CASES = {
    "tokens": candidate(micro_batches=2),
    "weights": candidate(exchange="weights"),
    "stages": candidate(stages=2, micro_batches=4),
    "overlap": candidate(strategy="streaming_diloco", every=4, fragments=2, overlap=1, exchange_every=2),
    "pipeline": candidate(strategy="pipeline", pinned=(0, 0), replicated=8, exchange="local", stages=2),
}


def spans(case: Candidate, path: Path, *, checkpointing: bool = False) -> list[dict[str, Any]]:
    """Write a trace of four steps and return its spans."""
    trace = Trace(["c0", "c1"])
    job = JOB.model_copy(update={"activation_checkpointing": checkpointing})
    simulator = Simulator(job, fleet_of(ranks=2, memory_bytes_per_s=1e9), case, trace)
    for step in range(4):
        simulator.step(step)
    trace.write(path / "trace.json")
    events = json.loads((path / "trace.json").read_text())["traceEvents"]
    return [event for event in events if event["ph"] == "X"]


@pytest.mark.parametrize("case", CASES)
def test_spans_of_a_thread_nest(case: str, tmp_path: Path) -> None:
    """Perfetto drops partly overlapping spans of a thread, and treats the earlier span as the parent."""
    open_until: dict[tuple[int, int], list[int]] = defaultdict(list)
    for span in spans(CASES[case], tmp_path):
        begins = round(1000 * span["ts"])
        ends = begins + round(1000 * span["dur"])
        around = open_until[span["pid"], span["tid"]]
        while around and around[-1] <= begins:
            around.pop()
        assert ends > begins >= 0
        assert not around or ends <= around[-1], span
        around.append(ends)


def test_layers_show_input_and_weight_gradients(tmp_path: Path) -> None:
    """Both gradients take equally long, except for attention scores, which have no weights."""
    result = spans(CASES["tokens"], tmp_path, checkpointing=True)
    names = [span["name"] for span in result if span["pid"] == 0 and span["tid"] == 0]
    steps, micro_batches, layers = 4, 2, JOB.model.num_layers
    for part in ("trunk", "experts (local tokens)", "experts (remote tokens)"):
        for phase in ("forward", "recompute", "input gradients", "weight gradients"):
            assert names.count(f"{part}: {phase}") == steps * micro_batches * layers, (part, phase)
    assert names.count("head: recompute") == 0
    assert names.count("local") == names.count("optimizer") == steps
    took = {span["name"]: span["dur"] for span in result}
    experts, trunk = "experts (remote tokens): ", "trunk: "
    assert took[experts + "input gradients"] == pytest.approx(took[experts + "weight gradients"], rel=1e-3)
    assert took[trunk + "input gradients"] > 1.001 * took[trunk + "weight gradients"]


def test_messages_record_size_and_latency(tmp_path: Path) -> None:
    message = next(span for span in spans(CASES["tokens"], tmp_path) if span["name"] == "dispatch")
    assert message["dur"] == pytest.approx(message["args"]["bytes"] / 1e7 * 1e6, rel=1e-3)
    assert message["args"]["arrives_us_later"] == 10_000


def test_a_trace_changes_nothing(tmp_path: Path) -> None:
    for case in CASES.values():
        shown = Simulator(JOB, fleet_of(ranks=2), case, Trace(["c0", "c1"]))
        quiet = Simulator(JOB, fleet_of(ranks=2), replace(case))
        for step in range(8):
            shown.step(step)
            quiet.step(step)
        assert shown.now == pytest.approx(quiet.now, rel=1e-9)
