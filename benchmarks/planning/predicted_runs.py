"""Runs the measurements of `benchmarks.planning.predicted` on the real training stack, without the planner."""

from __future__ import annotations

import itertools
import math
import statistics
import time
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import psutil

from benchmarks import fleet
from benchmarks.fleet import Rank, Wiring
from benchmarks.planning.predicted_models import MODELS, VOCABULARY
from benchmarks.planning.predicted_settings import Compute, Messages, Setting, Workload
from benchmarks.relay import Network
from moe_fragment.settings.sync import SyncConfig

LEARNING_RATE = 1e-5
"""Small enough that routing stays uniform."""
SETTLING = 48
"""Steps until a fractional traffic budget reaches its steady state."""
WARM_UP = 4
LEAST_STEPS = 12
LEAST_PERIODS = 3
NEVER = {"strategy": "local_sgd", "every": 10**6}
SMALL_BYTES = 16
LARGE_BYTES = 8 * 2**20
ROUNDS = 30
# Attempts per measurement, tolerated background CPU load, and the longest wait for an idle machine.
ATTEMPTS = 3
MOST_OTHERS = 0.08
PATIENCE_S = 300.0


def build(rank: Rank, work: Workload, sync: Mapping[str, Any], exchange: str) -> int:
    """Set up this rank for training, and return the full model's parameter count."""
    import torch
    from transformers import AutoModelForCausalLM

    from moe_fragment.backends.deepspeed.builder import build_engine
    from moe_fragment.checkpoint.progress import Progress
    from moe_fragment.models.activation_checkpointing import recompute_layers
    from moe_fragment.models.moe_layers import expert_layers
    from moe_fragment.placement import place_experts
    from moe_fragment.runtime.optimizer_step import StepExecutor
    from moe_fragment.runtime.traffic_budget import TrafficBudget
    from moe_fragment.settings.deepspeed import load_deepspeed_config
    from moe_fragment.settings.dispatch_quantization import DISPATCH_FORMATS
    from moe_fragment.settings.sections import ExpertsConfig

    chosen = MODELS[work.model]
    torch.manual_seed(0)
    model = AutoModelForCausalLM.from_config(chosen.configuration(), dtype=torch.float32)
    balance(model)
    parameters = sum(parameter.numel() for parameter in model.parameters())
    if work.checkpointing:
        recompute_layers(model)
    if work.pauses_s:
        slow_down(model, work.pauses_s[rank.cluster])
    engine = build_engine(
        model,
        place_experts(
            rank.topology,
            num_experts=chosen.experts,
            layers=[layer.index for layer in expert_layers(model)],
            policy="manual",
            table=held_experts(work, rank.topology.names),
        ),
        rank.fabric,
        load_deepspeed_config(fleet.ROOT / "ds_configs/zero1-fp32.json"),
        rows=DISPATCH_FORMATS[work.dispatch_quantization],
        turns=work.interleave,
        ahead=work.overlap_forward_backward,
        fetches=exchange == "weights",
        accumulation=work.micro_batches,
        learning_rate=LEARNING_RATE,
        betas=(0.9, 0.99),
        eps=1e-8,
        weight_decay=0.1,
    )
    rank.keep["stepper"] = StepExecutor(
        engine,
        rank.fabric,
        expected_tokens=sum(work.batches) * chosen.sequence,
        clip_norm=1.0,
        sync=SyncConfig.model_validate(sync),
        exchange_tokens=exchange != "local",
        defer=work.delay_wgrad,
        exchange_every=work.exchange_every,
    )
    if work.traffic_budget or (work.traffic_budget_fraction and rank.wiring.links):
        limit = ExpertsConfig(
            traffic_budget=work.traffic_budget and f"{work.traffic_budget} B",
            traffic_budget_fraction=work.traffic_budget_fraction,
            exchange_every=work.exchange_every,
        )
        rank.keep["stepper"].budget = TrafficBudget(
            limit, rank.topology, rank.fabric, model.fragmented, Progress()
        )
    model.fragmented.route_locally(exchange == "local")
    return parameters


def balance(model: Any) -> None:
    """Force uniformly random routing, as the planner assumes. Even an untrained router is skewed.

    Megatron-Core does the same for benchmarks (`--moe-router-force-load-balancing`).
    """
    import torch

    from moe_fragment.models.moe_layers import expert_layers

    def noise(_: Any, inputs: tuple[torch.Tensor, ...]) -> tuple[torch.Tensor, ...]:
        hidden, *others = inputs
        return hidden + (torch.randn_like(hidden) - hidden).detach(), *others

    for layer in expert_layers(model):
        router = model.get_submodule(layer.name.rpartition(".")[0]).gate
        torch.nn.init.orthogonal_(router.weight)
        router.register_forward_pre_hook(noise)


def held_experts(work: Workload, names: tuple[str, ...]) -> dict[str, list[int]]:
    """Return each cluster's expert indices: pinned ones first, then replicated ones."""
    everywhere = list(range(sum(work.pinned), MODELS[work.model].experts))
    first = 0
    table = {}
    for name, count in zip(names, work.pinned, strict=True):
        table[name] = [*range(first, first + count), *everywhere]
        first += count
    return table


def slow_down(model: Any, pause_s: float) -> None:
    """Let a model sleep in every decoder layer, twice as long in backward.

    A step begins with a pause, so that a background sync finds a free core, as it does beside a GPU.
    """
    for layer in model.model.layers:
        layer.register_forward_pre_hook(lambda *_: time.sleep(pause_s))
        layer.register_full_backward_hook(lambda *_: time.sleep(2 * pause_s))


def batches_of(rank: Rank, work: Workload, step: int) -> list[Any]:
    """Return one step's micro-batches of random tokens."""
    import torch

    from moe_fragment.models.loss import Batch

    generator = torch.Generator().manual_seed(1000 * step + rank.place)
    count = work.batches[rank.cluster] // work.sizes[rank.cluster] // work.micro_batches
    shape = (work.micro_batches, count, MODELS[work.model].sequence + 1)
    drawn = torch.randint(0, VOCABULARY, shape, generator=generator)
    return [Batch.of(sequences, 0) for sequences in drawn]


def steps(rank: Rank, work: Workload, first: int, count: int, attempt: int) -> dict[str, Any]:
    """Train `count` steps and return their end times, WAN waits, and bytes by peer and channel."""
    from moe_fragment.fabric import OK

    stepper = rank.keep["stepper"]
    rank.fabric.meter.drain()
    ends = [time.monotonic()]
    waits = []
    for step in range(first + attempt * count, first + (attempt + 1) * count):
        report = stepper.step(step, batches_of(rank, work, step), learning_rate=LEARNING_RATE)
        if report.outcome != OK:
            raise RuntimeError(f"step {step}: {report.reason}")
        rank.fabric.clock.reset()
        for sync in stepper.sync.outer_steps(step + 1, report.cluster_tokens):
            if sync.outcome != "merged":
                raise RuntimeError(f"sync of step {step + 1} is {sync.outcome}: {sync.reason}")
        waits.append(report.wan_wait_s + rank.fabric.clock.reset().exposed_s)
        ends.append(time.monotonic())
    if stepper.sync.in_flight:
        stepper.sync.state_dict()  # waits for the last transfer, whose bytes count too
    stepper.statistics.drain()
    sent = {key: traffic.sent + traffic.sent_framing for key, traffic in rank.fabric.meter.drain().items()}
    return {"ends": ends, "sent": sent, "waits": waits}


def ping(rank: Rank, rounds: int, attempt: int) -> dict[str, float]:
    """Return the median time of a small and a large exchange on an idle machine."""
    import torch

    from moe_fragment.fabric.collectives import all_gather

    fabric = rank.fabric
    result = {name: [] for name in ("small", "large")}

    def exchange(name: str, size: int) -> None:
        started = time.monotonic()
        if fabric.is_gateway:
            payload = torch.zeros(size, dtype=torch.uint8)
            fabric.collective(all_gather, payload, "trunk", fabric.all_clusters).wait()
        result[name].append(time.monotonic() - started)

    for step in range(attempt * rounds, (attempt + 1) * rounds):
        with fabric.commit_scope(step) as scope:
            exchange("small", SMALL_BYTES)
            exchange("small", SMALL_BYTES)
            exchange("large", LARGE_BYTES)
            scope.vote()
    fabric.meter.drain()
    return {name: statistics.median(values) for name, values in result.items()}


@dataclass(frozen=True)
class Timed:
    """A result, with the fraction of the CPU that other processes used while it was measured."""

    answers: Any
    others: float


def undisturbed(group: fleet.Group, case: Any, *arguments: Any) -> Timed:
    """Run `case(*arguments, attempt)` on all ranks when the machine is idle, and keep the least disturbed attempt."""
    attempts = []
    for attempt in range(ATTEMPTS):
        deadline = time.monotonic() + PATIENCE_S
        while during(time.sleep, 1.0).others > MOST_OTHERS and time.monotonic() < deadline:
            pass
        attempts.append(during(group.run, case, *arguments, attempt))
        if attempts[-1].others <= MOST_OTHERS:
            break
    return min(attempts, key=lambda timed: timed.others)


def during(act: Any, *arguments: Any) -> Timed:
    """Call `act` and measure the background CPU load during the call."""
    started = time.monotonic()
    busy = busy_s()
    own = own_s()
    result = act(*arguments)
    others = busy_s() - busy - (own_s() - own)
    return Timed(result, max(0.0, others) / (time.monotonic() - started) / psutil.cpu_count())


def busy_s() -> float:
    """Return the machine's cumulative CPU time."""
    times = psutil.cpu_times()
    return sum(times) - times.idle - times.iowait - times.guest - times.guest_nice


def own_s() -> float:
    """Return the cumulative CPU time of this process and its live children."""
    own = psutil.Process()
    return sum(sum(process.cpu_times()[:2]) for process in (own, *own.children(recursive=True)))


def measure_messages(sizes: tuple[int, ...], network: Network | None = None) -> tuple[Messages, float]:
    """Measure the cost of messages between clusters, and the background CPU load."""
    with fleet.start(Wiring(sizes=sizes, network=network)) as (group,):
        timed = undisturbed(group, ping, ROUNDS)
    answer = timed.answers[0]
    return Messages(answer["small"], LARGE_BYTES / (answer["large"] - answer["small"])), timed.others


def measure_compute(work: Workload, exchange: str) -> tuple[Compute, float]:
    """Measure each cluster's compute time per step without link limits or syncs, and the background CPU load."""
    every = work.exchange_every
    with fleet.start(Wiring(sizes=work.sizes)) as (group,):
        group.run(build, work, NEVER, exchange)
        group.run(steps, work, 0, WARM_UP * every, 0)
        timed = undisturbed(group, steps, work, WARM_UP * every, counted(every))
    seconds = iter([computed_s(answer, every) for answer in timed.answers])
    return Compute(tuple(max(next(seconds) for _ in range(size)) for size in work.sizes)), timed.others


def measure_lockstep(work: Workload, every: int) -> Compute:
    """Measure the step time of clusters that wait for each other after `every` steps, but transfer nothing.

    They then need the machine's cores at the same moments, whereas independent clusters drift apart.
    """
    with fleet.start(Wiring(sizes=work.sizes)) as (group,):
        group.run(build, work, NEVER, "local")
        group.run(steps, work, 0, WARM_UP, 0)
        timed = undisturbed(group, steps_in_lockstep, work, every, counted(every))
    each = zip(*(periods(ends, 1) for ends in timed.answers), strict=True)
    return Compute((statistics.median(map(max, each)) / every,) * len(work.sizes))


def steps_in_lockstep(rank: Rank, work: Workload, every: int, count: int, attempt: int) -> list[float]:
    """Train `count` steps with a vote after each `every` of them, and return the times of the votes."""
    ends = [time.monotonic()]
    for first in range(WARM_UP + attempt * count, WARM_UP + (attempt + 1) * count, every):
        steps(rank, work, first, every, 0)
        with rank.fabric.commit_scope(first + every) as scope:
            scope.vote()
        ends.append(time.monotonic())
    return ends


def computed_s(answer: Mapping[str, Any], every: int) -> float:
    """Return a rank's median step time without WAN waits. Uses whole periods, as dispatch steps take longer."""
    waited = [0.0, *itertools.accumulate(answer["waits"])]
    busy = [end - wait for end, wait in zip(answer["ends"], waited, strict=True)]
    return statistics.median(periods(busy, every)) / every


def counted(every: int) -> int:
    """Return the number of steps to measure for a schedule with period `every`."""
    return max(-(-LEAST_STEPS // every), LEAST_PERIODS) * every


def measure(setting: Setting, network: Network | None = None, store_url: str | None = None) -> dict[str, Any]:
    """Measure a setting in its steady state, on `network`, through the S3 server at `store_url`, or on emulated links.

    Returns:
        The median `step_s`, the bytes `sent` per step by (source, target, channel), the largest `wan_wait_s` of any
            rank, and the background CPU load `others`.
    """
    work = setting.workload
    every = math.lcm(work.exchange_every, 1 if setting.sync == NEVER else setting.every)
    warm_up = (
        -(-(SETTLING if work.traffic_budget_fraction else WARM_UP) * work.exchange_every // every) * every
    )
    count = counted(every)
    side = SyncConfig.model_validate(setting.sync).needs_side_rail
    wiring = Wiring(sizes=work.sizes, links=setting.links(), network=network, side=side, store_url=store_url)
    with fleet.start(wiring) as (group,):
        group.run(build, work, setting.sync, setting.exchange)
        group.run(steps, work, 0, warm_up, 0)
        timed = undisturbed(group, steps, work, warm_up, count)
    each = zip(*(periods(answer["ends"], every) for answer in timed.answers), strict=True)
    clusters = [cluster for cluster, size in enumerate(work.sizes) for _ in range(size)]
    sent: dict[tuple[int, int, str], float] = {}
    for cluster, answer in zip(clusters, timed.answers, strict=True):
        for (peer, channel), size in answer["sent"].items():
            key = cluster, peer, channel
            sent[key] = sent.get(key, 0.0) + size / count
    return {
        "step_s": statistics.median(max(of_ranks) for of_ranks in each) / every,
        "sent": sent,
        "wan_wait_s": max(statistics.mean(answer["waits"]) for answer in timed.answers),
        "others": timed.others,
    }


def periods(ends: list[float], every: int) -> list[float]:
    """Return the duration of each complete period of `every` steps."""
    return [later - earlier for earlier, later in itertools.pairwise(ends[::every])]
