"""The run log attributes a delay to the part of the step in which it occurs, in every layout.

Instead of sleeping, the ranks advance their clocks by a day, so the machine's speed cannot change a result.
"""

from __future__ import annotations

import contextlib
import time
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
import torch

from moe_fragment import FleetManager, RunLog
from moe_fragment.fabric import timestamp
from moe_fragment.observe.step_time import PARTS, WAITS, Phase, split_step
from moe_fragment.runtime import optimizer_step, outer_steps
from moe_fragment.status import fleet_status, render_status
from tests.fleet.finetuning import save_base
from tests.fleet.harness import NAMES, Fleets, Rank
from tests.fleet.train import test_hf_trainer, test_manager, trainers
from tests.fleet.train.test_cross_cluster_pipeline import Case
from tests.train.runs import EVERYWHERE, recipe_for, run_on

DAY_S = 86_400.0
STEPS = 2
Delays = Counter[str]
"""The number of a rank's delays inside steps, by the key of the part that should have them."""


@contextlib.contextmanager
def delayed(fleet: FleetManager) -> Iterator[Delays]:
    """Delay every phase and every wait of a prepared rank."""
    delays: Delays = Counter()
    executor = fleet._loop.executor
    phases = executor.phases
    clock = SimpleNamespace(monotonic=lambda: time.monotonic() + DAY_S * delays.total())

    def delay(key: str) -> None:
        delays[key] += executor.is_in_step or key == Phase.OUTER_STEP

    def before(owner: object, method: str, key: str) -> Any:
        original = getattr(owner, method)
        return mock.patch.object(
            owner, method, lambda *args, **kwargs: (delay(key), original(*args, **kwargs))[1]
        )

    def delay_passes(_module: object, _inputs: object, output: torch.Tensor) -> None:
        delay(Phase.FORWARD if torch.is_grad_enabled() else Phase.INFERENCE)
        if output.requires_grad:
            output.register_hook(lambda _: delay(Phase.BACKWARD))

    def delay_waits(label: str) -> contextlib.nullcontext[None]:
        if label in WAITS:
            delay(WAITS[label])
        return contextlib.nullcontext()

    with contextlib.ExitStack() as stack:
        for module in (timestamp, optimizer_step, outer_steps):
            stack.enter_context(mock.patch.object(module, "time", clock))
        stack.enter_context(mock.patch.object(phases, "labelled", delay_waits))
        stack.enter_context(before(fleet._loop.data, "read", Phase.DATA))
        stack.enter_context(before(executor.sync, "reduce", Phase.REDUCE))
        stack.enter_context(before(executor.shards, "step", Phase.OPTIMIZER))
        stack.enter_context(before(executor.sync, "outer_steps", Phase.OUTER_STEP))
        for name, module in fleet.backend.module.named_modules():
            if name.endswith("o_proj"):
                stack.enter_context(module.register_forward_hook(delay_passes))
        yield delays


def assert_logged(run: Path, delays: list[list[Delays]], *, unknown: tuple[str, ...] = ()) -> None:
    """Compare each cluster's log with its ranks' delays. Those of the `unknown` phases must count as other time."""
    steps = RunLog(run).steps
    for name, ranks in zip(NAMES, delays, strict=False):
        rows = steps[steps["cluster"] == name].dropna(axis="columns")
        logged: Counter[str] = Counter()
        for row in rows.to_dict("records"):
            parts = split_step(row)
            assert sum(parts.values()) == pytest.approx(row["step_s"], abs=1e-3)
            logged.update(parts)
        expected = sum(ranks, Counter())
        assert all(expected[phase] for phase in (Phase.FORWARD, Phase.BACKWARD, Phase.OPTIMIZER))
        expected["other_s"] = sum(expected.pop(key, 0) for key in unknown)
        assert not set(unknown) & set(logged)
        for key in PARTS.values():
            assert logged[key] / DAY_S == pytest.approx(expected[key] / len(ranks), abs=0.05), (name, key)


def train_recipe(rank: Rank, recipe: dict[str, Any]) -> Delays:
    with run_on(rank, recipe) as run, delayed(run.fleet) as delays:
        run.train()
    return delays


def test_status_shows_the_parts_of_a_recipe(fleets: Fleets, tmp_path: Path) -> None:
    recipe = recipe_for(tmp_path, steps=STEPS, gradient_accumulation_steps=2)
    assert_logged(tmp_path / "run", fleets(2, 1).run(train_recipe, recipe))
    status = fleet_status(tmp_path / "run")
    parts = status["step_time"]["bob"]["parts"]
    assert parts["forward_s"] / DAY_S == pytest.approx(4, abs=0.05)  # two layers and two micro-batches
    assert f"forward {100 * parts['forward_s'] / sum(parts.values()):.0f} %" in render_status(status)


OVERLAP = {"interleave": 2, "overlap_forward_backward": True}
LAYOUTS: dict[str, dict[str, Any]] = {
    "zero2": {"zero": "zero2-fp32"},
    "zero3": {"zero": "zero3-fp32"},
    "interleave": {"sections": {"experts": {"interleave": 2}}},
    "overlap": {"sections": {"experts": {"overlap_forward_backward": True}}},
    "interleave-overlap": {"sections": {"experts": OVERLAP}},
    "overlapped-reduce": {"sections": {"sync": {"overlap_grad_reduce": True}}},
    "expert-parallel": {"sections": {"experts": {"expert_parallel": True}}},
    "diloco": {"sections": {**EVERYWHERE, "sync": {"strategy": "diloco", "every": 2}}},
    "pipeline": {"zero": "pipeline2-zero1-fp32", "sizes": (2, 2)},
}


@pytest.mark.slow
@pytest.mark.parametrize("layout", LAYOUTS)
def test_layouts(fleets: Fleets, tmp_path: Path, layout: str) -> None:
    recipe = recipe_for(
        tmp_path, steps=STEPS, gradient_accumulation_steps=3, global_batch_size=30, **LAYOUTS[layout]
    )
    fleet = fleets(2, 2, stages=2) if layout == "pipeline" else fleets(2, 1)
    assert_logged(tmp_path / "run", fleet.run(train_recipe, recipe))


@pytest.mark.slow
def test_cross_cluster_pipeline(fleets: Fleets, tmp_path: Path) -> None:
    recipe = Case((2, 1), (1, 1), ("zero1", "zero1")).recipe(tmp_path, steps=STEPS)
    assert_logged(tmp_path / "run", fleets(2, 1).run(train_recipe, recipe))


def train_with_delayed_wgrad(rank: Rank, recipe: dict[str, Any]) -> Delays:
    from moe_fragment.experts.delayed_wgrad import WgradQueue

    do_one = WgradQueue.do_one
    with run_on(rank, recipe) as run, delayed(run.fleet) as delays:

        def do_slowly(queue: WgradQueue) -> None:
            delays[Phase.BACKWARD] += 1
            do_one(queue)

        with mock.patch.object(WgradQueue, "do_one", do_slowly):
            run.train()
    return delays


@pytest.mark.slow
def test_delayed_weight_gradients_count_as_backward(fleets: Fleets, tmp_path: Path) -> None:
    sections = {"experts": {**OVERLAP, "delay_wgrad": 2}}
    recipe = recipe_for(
        tmp_path, steps=STEPS, gradient_accumulation_steps=2, global_batch_size=30, sections=sections
    )
    delays = fleets(2, 1).run(train_with_delayed_wgrad, recipe)
    assert delays[1][0][Phase.BACKWARD] > delays[1][0][Phase.FORWARD]
    assert_logged(tmp_path / "run", delays)


def own_batches(_step: Any) -> list[torch.Tensor]:
    return [*test_manager.TOKENS[:4].split(2)]


def batches_of_step(step: Any) -> Iterator[torch.Tensor]:
    return step.batches()


def train_script(rank: Rank, home: Path, batches: Callable[[Any], Any]) -> Delays:
    with test_manager.prepared(rank, home, {}, steps=STEPS) as (fleet, model), delayed(fleet) as delays:
        for step in fleet.steps():
            with step:
                for batch in batches(step):
                    with fleet.inference():
                        model.module(input_ids=batch)
                    step.backward(*test_manager.loss_and_tokens(model, batch))
    return delays


@pytest.mark.slow
def test_script(fleets: Fleets, tmp_path: Path) -> None:
    delays = fleets(2, 1).run(train_script, tmp_path, batches_of_step)
    assert delays[0][0][Phase.INFERENCE]
    assert_logged(tmp_path / "run", delays)


@pytest.mark.slow
def test_script_with_its_own_data_has_no_forward_time(fleets: Fleets, tmp_path: Path) -> None:
    delays = fleets(2, 1).run(train_script, tmp_path, own_batches)
    assert_logged(tmp_path / "run", delays, unknown=(Phase.FORWARD, Phase.DATA))


def train_with_trainer(rank: Rank, home: Path, base: str) -> Delays:
    with trainers.joined(rank, home, {}) as fleet, contextlib.ExitStack() as stack:
        trainer = test_hf_trainer.build("trainer", base, home, fleet, max_steps=STEPS, save_strategy="no")
        prepare = fleet.prepare
        found = []

        def prepare_with_delays(*args: Any, **kwargs: Any) -> None:
            prepare(*args, **kwargs)
            found.append(stack.enter_context(delayed(fleet)))

        with mock.patch.object(fleet, "prepare", prepare_with_delays):
            trainer.train()
    return found[0]


@pytest.mark.slow
def test_trainer(fleets: Fleets, tmp_path: Path) -> None:
    base = str(save_base(tmp_path / "base"))
    assert_logged(tmp_path / "run", fleets(2, 1).run(train_with_trainer, tmp_path, base))
