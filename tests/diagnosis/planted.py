"""Causes, planted in real runs of a shared test fleet; for the tests here and for `benchmarks/diagnose.py`.

A fault is done to the ranks from outside, as the world would: to memory, a socket, the disk, the text, or by a bad
recipe. None writes to the log. A seed decides weights and data, the fleet, how it trains, whom it hits, and when.
"""

from __future__ import annotations

import contextlib
import random
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest import mock

import torch

from moe_fragment.coordination import FleetError
from moe_fragment.diagnosis import Finding
from tests.fleet.harness import NAMES, Fleets, Rank, topology_of
from tests.train.runs import DEEPSPEED, TINY, run_on

FLEETS = ((2, 1), (1, 1, 1))
STEPS = 60
_MODEL = {**TINY, "num_hidden_layers": 1, "num_experts": 6, "moe_intermediate_size": 24}
_APART = {"placement": {"policy": "replicated"}, "experts": {"exchange": "local"}}
WAYS: dict[str, dict[str, Any]] = {
    "exact": {},
    "int8, rows in half": {"sync": {"codec": "int8"}, "experts": {"rows": "half"}},
    "bf16, ZeRO-2": {"deepspeed": {"config": str(DEEPSPEED / "zero2-bf16.json")}},
    "local SGD": {"sync": {"strategy": "local_sgd", "every": 6, "codec": "int4"}},
    "DiLoCo": {**_APART, "sync": {"strategy": "diloco", "every": 6, "outer": {"fit": True}}},
    "ZeRO-3": {"deepspeed": {"config": str(DEEPSPEED / "zero3-fp32.json")}},
    "streaming": {"sync": {"preset": "streaming_fp4", "every": 8, "fragments": 2, "outer": {"fit": True}}},
    "a hundredth": {
        "train": {"optimizer": "muon"},
        "sync": {
            "strategy": "diloco",
            "every": 2,
            "codec": {"pursuit": {"bits": 0.63}},
            "error_feedback": 0.9,
            "outer": {"learning_rate": 1.0, "momentum": 0.0},
        },
    },
    "decoupled": {
        **_APART,
        "sync": {"strategy": "decoupled", "every": 4, "fragments": 1, "outer": {"fit": True}},
    },
    "Qwen3": {
        "model": {
            "architecture": "qwen3_moe",
            "config": {"norm_topk_prob": True},
        }
    },
}
"""Healthy ways to train."""
_USUAL = ("exact", "int8, rows in half", "local SGD", "DiLoCo")


@dataclass(frozen=True)
class Blow:
    """Whom a fault hits, by index of cluster and by rank, and from which step on."""

    cluster: int
    rank: int
    step: int
    seed: int

    def other(self, clusters: int) -> int:
        """The cluster at the other end of a link."""
        return (self.cluster + 1) % clusters


Fault = Callable[[Any, Blow], AbstractContextManager[Any]]
"""Of a `RecipeTrainer`: at work while the context lasts."""


@contextlib.contextmanager
def flip_a_bit(run: Any, blow: Blow) -> Iterator[None]:
    """Any bit of any weight, of the optimizer's copy or the model's."""
    draw, stepper = random.Random(blow.seed), run.fleet._loop.executor
    weights = draw.choice([stepper.shards.masters(), [*stepper.engine.module.parameters()]])
    flat = draw.choice(weights).data.view(-1)
    flat.view(torch.uint8)[draw.randrange(flat.numel() * flat.element_size())] ^= 1 << draw.randrange(8)
    yield


def miscompute(run: Any, blow: Blow) -> AbstractContextManager[Any]:
    """Some channels of a matrix product come out with the wrong sign."""

    def spoil(_module: Any, _inputs: Any, output: torch.Tensor) -> torch.Tensor:
        signs = torch.ones(output.shape[-1], dtype=output.dtype)
        signs[blow.seed % 8 :: 8] = -1
        return output * signs

    return run.fleet.backend.module.lm_head.register_forward_hook(spoil)


def poison(run: Any, blow: Blow) -> AbstractContextManager[Any]:
    """Random bytes, or the text's own in another order."""
    read, draw = run.data.sequences, torch.Generator().manual_seed(blow.seed)

    def garbled(start: int, count: int) -> torch.Tensor:
        rows: torch.Tensor = read(start, count)
        if blow.seed % 3:
            return torch.randint(0, 256, rows.shape, generator=draw)
        return rows.flatten()[torch.randperm(rows.numel(), generator=draw)].view(rows.shape)

    return mock.patch.object(run.data, "sequences", garbled)


def scale_the_rate(run: Any, blow: Blow) -> AbstractContextManager[Any]:
    shards, times = run.fleet._loop.executor.shards, (10.0, 3.0, 0.1)[blow.seed % 3]
    given = shards.set_learning_rate
    return mock.patch.object(shards, "set_learning_rate", lambda rate: given(rate * times))


@contextlib.contextmanager
def starve(run: Any, blow: Blow) -> Iterator[None]:
    """A selection bias that no score makes up for."""
    from moe_fragment.models.router import routers

    routers(run.fleet.backend.module)[0].e_score_correction_bias[blow.seed % 6] = -10.0
    yield


def hold_a_push_back(run: Any, _blow: Blow) -> AbstractContextManager[Any]:
    """One push lies somewhere for as long as the fault lasts, while its cluster trains on."""
    sync, free = run.fleet._loop.executor.sync.client, threading.Event()
    submit = sync._submit

    def late(*arguments: Any) -> Future[Any]:
        answer: Future[Any] = Future()

        def deliver() -> None:
            free.wait()
            try:
                answer.set_result(submit(*arguments).result())
            except Exception as error:
                answer.set_exception(error)

        threading.Thread(target=deliver, daemon=True).start()
        return answer

    stack = contextlib.ExitStack()
    stack.callback(free.set)
    stack.enter_context(mock.patch.object(sync, "_submit", late))
    return stack


def slow_the_disk(run: Any, blow: Blow) -> AbstractContextManager[Any]:
    """For reading, or for writing checkpoints."""
    from moe_fragment.checkpoint import format as checkpoint

    if blow.seed % 4 < 2:
        return mock.patch.object(run.data, "sequences", _after(0.3, run.data.sequences))
    return mock.patch.object(checkpoint, "fsync_path", _after(0.7, checkpoint.fsync_path))


def slow_the_host(run: Any, _blow: Blow) -> AbstractContextManager[Any]:
    return run.fleet.backend.module.lm_head.register_forward_hook(lambda *_: time.sleep(0.3))


class _Narrow:
    """A socket that sends a quarter of a megabyte in a second."""

    def __init__(self, connection: Any) -> None:
        self._connection = connection

    def sendmsg(self, parts: Any) -> int:
        sent: int = self._connection.send(parts[0][:4096])
        time.sleep(sent / 2.5e5)
        return sent

    def __getattr__(self, name: str) -> Any:
        return getattr(self._connection, name)


@contextlib.contextmanager
def throttle(run: Any, blow: Blow) -> Iterator[None]:
    """One direction of one link."""
    rail = run.fleet.fabric._rail
    with contextlib.ExitStack() as stack:
        for way in rail.links[blow.other(run.fleet.fabric.clusters)]._ways if rail is not None else ():
            stack.enter_context(mock.patch.object(way, "connection", _Narrow(way.connection)))
        yield


def _after(seconds: float, act: Callable[..., Any]) -> Callable[..., Any]:
    def slowly(*arguments: Any) -> Any:
        time.sleep(seconds)
        return act(*arguments)

    return slowly


@dataclass(frozen=True)
class Plant:
    """A cause.

    Attributes:
        fault: what is done to ranks; None if the recipe is to blame.
        hits: one `rank`, all of a `cluster`, those at one end of a `link`, or the whole `fleet`.
        steps: how long it lasts; None for until the end.
        ways: of `WAYS`, taken in turn by seed.
        recipes: changes to the recipe, taken in turn.
        resumed: changes with which the run is resumed at the fault's step.
        timed: whether it shows in seconds, or depends on who is quicker.
    """

    fault: Fault | None = None
    hits: str = "fleet"
    steps: int | None = None
    ways: tuple[str, ...] = _USUAL
    recipes: tuple[dict[str, Any], ...] = ({},)
    resumed: dict[str, Any] | None = None
    timed: bool = False


_DILOCO = {"strategy": "diloco", "every": 6}
PLANTS = {
    "coarse_codec": Plant(
        ways=("exact",),
        recipes=(
            {"sync": {"codec": {"topk": {"k": 4}}}},
            {"sync": {**_DILOCO, "outer": {"fit": True}, "codec": {"topk": {"k": 16}}}},
            {"sync": {"strategy": "local_sgd", "every": 6, "codec": "int2", "error_feedback": 0.1}},
            {"sync": {"codec": {"threshold": {"rms": 8}}}},
            {"sync": {**_DILOCO, "codec": {"threshold": {"absolute": 1.0}}, "error_feedback": 0.9}},
        ),
    ),
    "stale_merge": Plant(
        hold_a_push_back,
        "cluster",
        52,
        ways=("decoupled",),
        recipes=({"train": {"steps": 96, "eval_every": 0}},),
        timed=True,
    ),
    "flipped_bit": Plant(
        flip_a_bit, "rank", 1, ways=("exact", "bf16, ZeRO-2", "ZeRO-3", "local SGD", "DiLoCo")
    ),
    "slow_disk": Plant(
        slow_the_disk, "cluster", 17, recipes=({"train": {"checkpoint_every": 8}},), timed=True
    ),
    "slow_link": Plant(throttle, "link", 12, ways=_USUAL[:3], timed=True),
    "wrong_rate": Plant(scale_the_rate, "cluster"),
    "bad_data": Plant(poison, "cluster", 3),
    "starved_expert": Plant(
        starve, ways=_USUAL[:3], recipes=({"model": {"config": {"router_bias": True}}},), steps=1
    ),
    "slow_host": Plant(slow_the_host, "cluster", 12, timed=True),
    "wrong_arithmetic": Plant(miscompute, "rank"),
    "raised_rate": Plant(resumed={"train": {"learning_rate": 0.5}}),
    "harmful_merge": Plant(
        ways=("exact", "DiLoCo"),
        recipes=({"sync": {**_DILOCO, "outer": {"learning_rate": 4.0, "momentum": 0.9, "fit": False}}},),
    ),
}
"""By the name of the cause that is to be found."""


def recipe_of(
    home: Path, name: str, sizes: tuple[int, ...], seed: int, *changes: dict[str, Any]
) -> dict[str, Any]:
    """A tiny model on the built-in text; its run directory is `home/name`."""
    recipe = {
        "name": name,
        "out": str(home),
        "model": {"seed": seed, "config": _MODEL},
        "data": {"sequence_length": 64, "eval_sequences": 3, "seed": seed},
        "topology": topology_of(sizes).to_dict(),
        "train": {
            "steps": STEPS,
            "batch": 12,
            "learning_rate": 5e-3,
            "min_learning_rate": 1e-3,
            "warmup_steps": 5,
            "eval_every": 20,
            "checkpoint_every": 20,
        },
        "deepspeed": {"config": str(DEEPSPEED / "zero1-fp32.json")},
    }
    return changed(recipe, *changes)


def changed(recipe: dict[str, Any], *changes: dict[str, Any]) -> dict[str, Any]:
    """A copy with other fields, at any depth."""
    found = dict(recipe)
    for change in changes:
        for name, value in change.items():
            both = isinstance(value, dict) and isinstance(found.get(name), dict) and name != "codec"
            found[name] = changed(found[name], value) if both else value
    return found


def train_with(
    rank: Rank, recipe: dict[str, Any], blows: tuple[tuple[str, Blow], ...] = (), until: int | None = None
) -> None:
    """Case: train while faults come and go; to the end, or up to a step, which is saved."""
    place = rank.place
    with run_on(rank, recipe) as run, contextlib.ExitStack() as all_faults:
        step, at_work = (
            run.fleet._loop.attempts,
            {cause: all_faults.enter_context(contextlib.ExitStack()) for cause, _ in blows},
        )

        def struck() -> Iterator[Any]:
            for cause, blow in blows:
                plant, since = PLANTS[cause], run.fleet.progress.step + 1 - blow.step
                hit = plant.hits == "fleet" or place.cluster == blow.cluster
                if plant.fault and since == 0 and hit and (plant.hits != "rank" or place.rank == blow.rank):
                    at_work[cause].enter_context(plant.fault(run, blow))
                if since == plant.steps:
                    at_work[cause].close()
            yield from step()

        run.fleet._loop.attempts = struck
        if until is None:
            try:
                run.train()
            except FleetError as error:  # a fault may end a run, whose log is diagnosed like any other
                if not blows or "train.max_skipped_steps" not in str(error):
                    raise
            return
        while run.fleet.progress.step < until:
            run.step()
        run.fleet._loop.save()


def sizes_of(seed: int) -> tuple[int, ...]:
    """Ranks of each cluster."""
    return FLEETS[seed % len(FLEETS)]


def blow_of(cause: str, seed: int) -> Blow:
    """Where and when."""
    draw, sizes = random.Random(f"{cause} {seed}"), sizes_of(seed)
    cluster = draw.randrange(len(sizes))
    return Blow(cluster, draw.randrange(sizes[cluster]), draw.randrange(22, 30), seed)


def way_of(cause: str, seed: int) -> str:
    """Which of `WAYS` a run with this cause takes; the cause of a healthy one is `none`."""
    ways = PLANTS[cause].ways if cause in PLANTS else tuple(WAYS)
    return ways[seed % len(ways)]


def run_planted(fleets: Fleets, home: Path, cause: str, seed: int, *changes: dict[str, Any]) -> Path:
    """Train with one cause, or `none`; returns the run directory."""
    plant, blow, sizes = PLANTS.get(cause, Plant()), blow_of(cause, seed), sizes_of(seed)
    own = plant.recipes[seed % len(plant.recipes)]
    recipe = recipe_of(home, f"{cause}-{seed}", sizes, seed, WAYS[way_of(cause, seed)], own, *changes)
    if plant.resumed is not None:
        fleets(*sizes).run(train_with, recipe, (), blow.step - 1)
        recipe = changed(recipe, plant.resumed)
    fleets(*sizes).run(train_with, recipe, ((cause, blow),) * (cause in PLANTS))
    return home / recipe["name"]


def is_named(finding: Finding, cause: str, seed: int) -> bool:
    """Whether a finding is the cause that was planted, and in its place."""
    plant, blow = PLANTS[cause], blow_of(cause, seed)
    hit = {
        "fleet": set(),
        "link": {blow.cluster, blow.other(len(sizes_of(seed)))},
    }.get(plant.hits, {blow.cluster})
    return (
        finding.cause == cause
        and set(finding.clusters) == {NAMES[cluster] for cluster in hit}
        and (plant.hits != "rank" or finding.place.startswith(f"rank {blow.rank} "))
    )
