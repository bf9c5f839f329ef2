"""Traces of the simulator, held to what ui.perfetto.dev needs of the JSON format."""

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

WAYS = {
    "tokens": candidate(micro_batches=2),
    "weights": candidate(exchange="weights"),
    "stages": candidate(stages=2, micro_batches=4),
    "overlap": candidate(strategy="streaming_diloco", every=4, fragments=2, overlap=1, exchange_every=2),
    "pipeline": candidate(strategy="pipeline", pinned=(0, 0), replicated=8, exchange="local", stages=2),
}


def spans(way: Candidate, path: Path, *, checkpointing: bool = False) -> list[dict[str, Any]]:
    """Spans of four steps, as the file has them."""
    trace = Trace(["c0", "c1"])
    job = JOB.model_copy(update={"activation_checkpointing": checkpointing})
    simulator = Simulator(job, fleet_of(ranks=2, memory_bytes_per_s=1e9), way, trace)
    for step in range(4):
        simulator.step(step)
    trace.write(path / "trace.json")
    events = json.loads((path / "trace.json").read_text())["traceEvents"]
    return [event for event in events if event["ph"] == "X"]


@pytest.mark.parametrize("way", WAYS)
def test_spans_of_a_thread_nest(way: str, tmp_path: Path) -> None:
    """Perfetto drops a span that overlaps with another one of its thread, and takes what comes first to be outside."""
    open_until: dict[tuple[int, int], list[int]] = defaultdict(list)
    for span in spans(WAYS[way], tmp_path):
        begins = round(1000 * span["ts"])
        ends = begins + round(1000 * span["dur"])
        around = open_until[span["pid"], span["tid"]]
        while around and around[-1] <= begins:
            around.pop()
        assert ends > begins >= 0
        assert not around or ends <= around[-1], span
        around.append(ends)


def test_layers_show_both_backwards(tmp_path: Path) -> None:
    """Every layer: backward of activations, then of parameters, as long as the first but for attention's scores."""
    found = spans(WAYS["tokens"], tmp_path, checkpointing=True)
    names = [span["name"] for span in found if span["pid"] == 0 and span["tid"] == 0]
    steps, micro_batches, layers = 4, 2, JOB.model.num_layers
    for part in ("trunk", "own experts", "guests' experts"):
        for doing in ("forward", "forward again", "backward of activations", "backward of parameters"):
            assert names.count(f"{part}: {doing}") == steps * micro_batches * layers, (part, doing)
    assert names.count("head: forward again") == 0
    assert names.count("local") == names.count("optimizer") == steps
    took = {span["name"]: span["dur"] for span in found}
    experts, trunk = "guests' experts: backward of ", "trunk: backward of "
    assert took[experts + "activations"] == pytest.approx(took[experts + "parameters"], rel=1e-3)
    assert took[trunk + "activations"] > 1.001 * took[trunk + "parameters"]


def test_messages_say_how_much_they_carry_and_when_it_is_there(tmp_path: Path) -> None:
    message = next(span for span in spans(WAYS["tokens"], tmp_path) if span["name"] == "dispatch")
    assert message["dur"] == pytest.approx(message["args"]["bytes"] / 1e7 * 1e6, rel=1e-3)
    assert message["args"]["arrives_us_later"] == 10_000


def test_a_trace_changes_nothing(tmp_path: Path) -> None:
    for way in WAYS.values():
        shown = Simulator(JOB, fleet_of(ranks=2), way, Trace(["c0", "c1"]))
        quiet = Simulator(JOB, fleet_of(ranks=2), replace(way))
        for step in range(8):
            shown.step(step)
            quiet.step(step)
        assert shown.now == pytest.approx(quiet.now, rel=1e-9)
