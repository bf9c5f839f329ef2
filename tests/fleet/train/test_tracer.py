"""A running cluster records what it is asked for, and trains the same model whether that succeeds or fails."""

from __future__ import annotations

import contextlib
import errno
import gzip
import json
from collections import Counter
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch

from moe_fragment import FleetManager, RunLog
from moe_fragment.observe.layout import TRACED
from moe_fragment.runtime.monitoring.tracer import TraceWindow, choose_window
from moe_fragment.tracing.mailbox import TRACES, TraceMailbox
from moe_fragment.tracing.messages import MAX_SECONDS, TraceReply, TraceRequest, TraceState
from moe_fragment.tracing.summary import summarize_trace
from tests.fleet.harness import Fleets, Rank
from tests.fleet.recovery.test_resume import assert_same_bits
from tests.fleet.train import test_manager
from tests.train.runs import recipe_for, run_on, state_of, train

STEPS = 5
MICRO_BATCHES = 4
WHOLE_STEPS = TraceRequest(rank=1, steps=3, seconds=MAX_SECONDS)
LAST_PASSES = TraceRequest(rank=0, steps=3, seconds=1e-6)
"""Every step is longer than this request allows."""


@contextlib.contextmanager
def requesting(fleet: FleetManager, request: TraceRequest) -> Iterator[list[TraceReply]]:
    """Ask cluster `ada` for a trace. After the block, the list holds the last reply on that cluster's first rank."""
    last: list[TraceReply] = []
    is_asking = fleet.rank.cluster == "ada" and fleet.rank.is_first
    replies = TraceMailbox(fleet.directory).ask(request, 1.0) if is_asking else iter(())
    next(replies, None)
    yield last
    last += [*replies][-1:]


def train_traced(
    rank: Rank, recipe: dict[str, Any], request: TraceRequest, fault: str = ""
) -> list[TraceReply]:
    with run_on(rank, recipe) as run, requesting(run.fleet, request) as replies, FAULTS[fault]():
        run.train()
    assert not torch.autograd._profiler_enabled()
    return replies


def export_truncated(_profiler: object, path: str) -> None:
    Path(path).write_text('{"traceEvents": [{}')


FAULTS: dict[str, Any] = {
    "": contextlib.nullcontext,
    "no CUPTI": lambda: mock.patch("torch.profiler.profile.start", side_effect=RuntimeError("no CUPTI")),
    "No space left": lambda: mock.patch(
        "gzip.GzipFile.write", side_effect=OSError(errno.ENOSPC, "No space left")
    ),
    "is the disk full": lambda: mock.patch("torch.profiler.profile.export_chrome_trace", export_truncated),
    "a profiler of its own": torch.profiler.profile,
}
"""Context managers that make a trace fail, by a part of the expected message."""


def recipe_of(home: Path, **options: Any) -> dict[str, Any]:
    return recipe_for(
        home, steps=STEPS, gradient_accumulation_steps=MICRO_BATCHES, global_batch_size=40, **options
    )


def trace_path(home: Path, reply: TraceReply) -> Path:
    assert reply.state is TraceState.DONE, reply.message
    return home / "run" / "ada" / TRACES / reply.file


def ranges_in(path: Path) -> Counter[str]:
    events = json.loads(gzip.decompress(path.read_bytes()))["traceEvents"]
    return Counter(event["name"] for event in events if event.get("cat") == "user_annotation")


@pytest.fixture(scope="module")
def untraced(fleets: Fleets, tmp_path_factory: pytest.TempPathFactory) -> dict[str, torch.Tensor]:
    home = tmp_path_factory.mktemp("untraced")
    fleets(2, 1).run(train, recipe_of(home))
    return state_of(home, recipe_of(home), STEPS)


@pytest.mark.parametrize(
    ("step_s", "stages", "window"),
    [
        (0.1, 1, TraceWindow(7, 9, 16)),
        (2.0, 1, TraceWindow(7, 8, 16)),
        (20.0, 1, TraceWindow(7, 7, 16, skipped=12)),
        (600.0, 1, TraceWindow(7, 7, 16, skipped=14)),
        (600.0, 4, TraceWindow(7, 7, 16, skipped=11)),
        (600.0, 32, TraceWindow(7, 7, 16)),
    ],
)
def test_window_fits_the_duration(step_s: float, stages: int, window: TraceWindow) -> None:
    assert choose_window(TraceRequest(rank=0, steps=3, seconds=5.0), 7, step_s, 16, stages) == window


@pytest.mark.slow
def test_trace_has_the_phases_and_changes_no_bit(fleets: Fleets, tmp_path: Path, untraced: Any) -> None:
    recipe = recipe_of(tmp_path)
    (reply,) = fleets(2, 1).run(train_traced, recipe, WHOLE_STEPS)[0][0]
    assert (reply.message, reply.file) == (
        "steps 4 to 5",
        "step-00000004-rank-1.json.gz",
    )  # the run ends there
    ranges = ranges_in(trace_path(tmp_path, reply))
    assert ranges["forward"] == ranges["backward"] == 2 * MICRO_BATCHES
    assert ranges["data"] == ranges["reduce"] == ranges["optimizer"] == 2
    assert ranges["step 4"] == ranges["step 5"] == 1
    assert ranges["WAN wait"]
    summary = summarize_trace(trace_path(tmp_path, reply))
    assert 0 < summary.busy_s < summary.duration_s
    assert [*RunLog(tmp_path / "run").events["kind"]].count(TRACED) == 1
    assert_same_bits(state_of(tmp_path, recipe, STEPS), untraced)


LAYOUTS: dict[str, dict[str, Any]] = {
    "plain": {},
    "overlap": {"sections": {"experts": {"interleave": 2, "overlap_forward_backward": True}}},
    "pipeline": {"zero": "pipeline2-zero1-fp32", "sizes": (2, 2)},
}


@pytest.mark.slow
@pytest.mark.parametrize("layout", LAYOUTS)
def test_long_step_is_recorded_from_its_last_micro_batches(
    fleets: Fleets, tmp_path: Path, layout: str
) -> None:
    fleet = fleets(2, 2, stages=2) if layout == "pipeline" else fleets(2, 1)
    recorded = 3 if layout == "pipeline" else 2
    recipe = recipe_of(tmp_path, **LAYOUTS[layout])
    (reply,) = fleet.run(train_traced, recipe, LAST_PASSES)[0][0]
    assert reply.message == f"the last {recorded} of {MICRO_BATCHES} micro-batches of step 4"
    ranges = ranges_in(trace_path(tmp_path, reply))
    assert (ranges["backward"], ranges["optimizer"]) == (recorded, 1)
    assert ranges["forward"]
    plain = {**recipe, "name": "plain"}
    fleet.run(train, plain)
    assert_same_bits(state_of(tmp_path, recipe, STEPS), state_of(tmp_path, plain, STEPS))


@pytest.mark.slow
@pytest.mark.parametrize("fault", [name for name in FAULTS if name])
def test_failure_is_reported_and_training_continues(
    fleets: Fleets, tmp_path: Path, untraced: Any, fault: str
) -> None:
    recipe = recipe_of(tmp_path)
    (reply,) = fleets(2, 1).run(train_traced, recipe, LAST_PASSES, fault)[0][0]
    assert reply.state is TraceState.FAILED
    assert fault in reply.message
    assert not [*(tmp_path / "run" / "ada" / TRACES).glob("*")]
    assert_same_bits(state_of(tmp_path, recipe, STEPS), untraced)


def run_script(rank: Rank, home: Path, *, leaves_at: int | None = None) -> list[TraceReply]:
    """Run a script that calls the model five times without gradients in each micro-batch."""
    with test_manager.prepared(rank, home, {}, steps=STEPS) as (fleet, model):
        with requesting(fleet, LAST_PASSES) as replies, contextlib.closing(fleet.steps()) as steps:
            for step in steps:
                with step:
                    for batch in step.batches():
                        step.backward(*test_manager.loss_and_tokens(model, batch))
                        with fleet.inference():
                            for _ in range(5):
                                model.module(input_ids=batch)
                if fleet.progress.step == leaves_at:
                    break
        assert not torch.autograd._profiler_enabled()
    return replies


@pytest.mark.slow
def test_generation_ends_the_recording_when_its_time_is_up(fleets: Fleets, tmp_path: Path) -> None:
    (reply,) = fleets(2, 1).run(run_script, tmp_path)[0][0]
    assert reply.message == "the beginning of step 4"
    ranges = ranges_in(trace_path(tmp_path, reply))
    assert (ranges["forward"], ranges["backward"], ranges["optimizer"]) == (1, 1, 0)


def leave_while_recording(rank: Rank, home: Path) -> list[TraceReply]:
    return run_script(rank, home, leaves_at=4)


@pytest.mark.slow
def test_script_that_leaves_its_loop_ends_the_request(fleets: Fleets, tmp_path: Path) -> None:
    (reply,) = fleets(2, 1).run(leave_while_recording, tmp_path)[0][0]
    assert reply.message == "its training was interrupted in step 4"


def one_cluster(home: Path, *, compiles: bool) -> dict[str, Any]:
    sections = {"placement": {"policy": "even", "table": None}, "model": {"compile": compiles}}
    return recipe_for(
        home, sizes=(1,), steps=STEPS, shares={"ada": 5}, gradient_accumulation_steps=1, sections=sections
    )


def count_compiled_calls(rank: Rank, recipe: dict[str, Any]) -> tuple[list[int], TraceReply]:
    """Return how many calls ran compiled in each step, and the reply to a request for the fourth step."""
    totals = [0]
    with (
        run_on(rank, recipe) as run,
        requesting(run.fleet, TraceRequest(rank=0, steps=1, seconds=5.0)) as replies,
    ):
        (report,) = (hook.compiler.report for hook in run.fleet.callbacks if hasattr(hook, "compiler"))
        for _ in range(STEPS):
            run.step()
            totals.append(report.compiled_calls)
    return [after - before for before, after in pairwise(totals)], replies[0]


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_regions_stay_compiled(fleets: Fleets, tmp_path: Path) -> None:
    [[(calls, reply)]] = fleets(1).run(count_compiled_calls, one_cluster(tmp_path, compiles=True))
    assert calls[3] == calls[4] > 0
    assert b"CompiledFunctionBackward" in gzip.decompress(trace_path(tmp_path, reply).read_bytes())


@pytest.mark.gpu
@pytest.mark.parametrize(
    "request_", [WHOLE_STEPS.model_copy(update={"rank": 0}), LAST_PASSES], ids=["steps", "passes"]
)
def test_trace_has_the_kernels_of_a_gpu(fleets: Fleets, tmp_path: Path, request_: TraceRequest) -> None:
    recipe = one_cluster(tmp_path, compiles=False)
    recipe["train"]["gradient_accumulation_steps"] = MICRO_BATCHES
    [[(reply,)]] = fleets(1, gpu=True).run(train_traced, recipe, request_)
    summary = summarize_trace(trace_path(tmp_path, reply))
    assert (reply.device, summary.has_kernels) == ("cuda", True)
    assert summary.calls > 100
    assert 0 < summary.busy_s < summary.duration_s
    steps = RunLog(tmp_path / "run").steps
    phases = steps[["forward_s", "backward_s", "optimizer_s"]]
    assert (phases > 0).all(axis=None)
    assert (phases.sum(axis=1) < steps["step_s"]).all()
