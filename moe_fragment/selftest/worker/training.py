"""What each rank runs in the checks that train a model. Every task is collective, and yields its measurements."""

from __future__ import annotations

import statistics
import time
from collections.abc import Iterator
from typing import Any

import torch

from moe_fragment import FleetManager, Step
from moe_fragment.backends.deepspeed.baseline import build_plain_engine
from moe_fragment.compilation.region import set_runner
from moe_fragment.fabric import SKIPPED
from moe_fragment.selftest.worker.reference import plain_adamw, plain_loss, train_single_process
from moe_fragment.sync.replicas import trunk_checksum
from moe_fragment.sync.sharded_state import Shard, is_expert
from moe_fragment.sync.state import checksum
from moe_fragment.train.model_builder import build_model
from moe_fragment.train.trainer import RecipeTrainer

_OUTAGE_PAUSE_S = 0.5
"""Pause after each step while a cluster is missing, which leaves CPU time for its restart."""


def parity(trainer: RecipeTrainer) -> Iterator[dict[str, Any]]:
    """Train the recipe, and yield this cluster's relative errors against a single process."""
    fleet = trainer.fleet
    initial = _master_weights(fleet)
    actual = torch.tensor([[step.loss, step.report.grad_norm] for step in _train(fleet.steps())])
    set_runner(None)  # The reference runs eagerly.
    expected, updates = train_single_process(trainer)
    squares = torch.zeros(2, 2, dtype=torch.float64)  # (trunk, experts) x (error, update)
    for shard, weights in _master_weights(fleet).items():
        name, _, expert = shard.name.partition("#")
        whole = updates[name][int(expert)] if expert else updates[name]
        update = whole.flatten()[shard.offset : shard.offset + shard.size]
        squares[int(bool(expert))] += torch.stack([weights - initial[shard] - update, update]).square().sum(1)
    error, norm = fleet.fabric.cluster_sum(squares).sqrt().unbind(1)
    errors = [*(actual / expected - 1).abs().amax(0).tolist(), *(error / norm).tolist()]
    yield dict(zip(("loss", "gradient norm", "trunk update", "expert update"), errors, strict=True))


def rejoin(trainer: RecipeTrainer) -> Iterator[dict[str, Any]]:
    """Train until this process is killed. Yield checksums of the weights at the start and after every step."""
    fleet = trainer.fleet

    def checksums() -> dict[str, int]:
        weights = _master_weights(fleet)
        experts = sum(checksum(weights[shard], shard.offset) for shard in weights if is_expert(shard.name))
        return {
            "step": fleet.progress.step,
            "trunk": trunk_checksum(fleet._loop.executor.shards, fleet.fabric),
            "experts": sum(fleet.fabric.cluster_gather(experts)),
        }

    yield {**checksums(), "synced": False, "contributors": 0}
    for step in _train(fleet.steps()):
        contributors = step.report.contributors
        synced = fleet.rank.cluster_index in contributors and any(
            sync.outcome == "merged" for sync in step.syncs
        )
        yield {**checksums(), "synced": synced, "contributors": len(contributors)}
        if len(contributors) == 1:
            time.sleep(_OUTAGE_PAUSE_S)


def speed(trainer: RecipeTrainer) -> Iterator[dict[str, Any]]:
    """Alternate steps of the recipe and of plain DeepSpeed on the same batches. Yield their rates and last losses."""
    recipe = trainer.recipe
    fleet = trainer.fleet
    device = trainer.fleet.device
    model = build_model(recipe.model, trainer.data.tokenizer).to(device).train()
    parameters = sum(parameter.numel() for parameter in model.parameters())
    optimizer = plain_adamw(model.parameters(), recipe, fused=True)
    engine = build_plain_engine(
        model, optimizer, recipe.deepspeed_config(fleet.rank.cluster), recipe.train.max_grad_norm
    )
    ((first, end),) = fleet.rank.micro_batch_ranges(recipe.train.global_batch_size, 1)

    def now_s() -> float:
        if device.type != "cpu":
            torch.accelerator.synchronize(device)
        return time.perf_counter()

    times_s = []
    for index in range(recipe.train.steps):
        began_s = now_s()
        (step,) = _train(fleet.single_step())
        between_s = now_s()
        sequences = trainer.data.sequences(index * recipe.train.global_batch_size + first, end - first)
        loss = plain_loss(engine, sequences.to(device))
        engine.backward(loss)
        engine.step()
        times_s.append((between_s - began_s, now_s() - between_s))
    # The first steps allocate memory and compile kernels.
    ours_s, plain_s = map(statistics.median, zip(*times_s[len(times_s) // 3 :], strict=True))
    yield {
        "parameters": parameters,
        "tokens_per_s": step.report.tokens / ours_s,
        "plain_tokens_per_s": step.report.tokens / plain_s,
        "loss": step.loss,
        "plain_loss": statistics.fmean(fleet.fabric.cluster_gather(loss.item())),
    }


TASKS = {"parity": parity, "rejoin": rejoin, "speed": speed}


def _train(steps: Iterator[Step]) -> Iterator[Step]:
    """Run the steps, and yield those that the optimizer applied."""
    for step in steps:
        with step:
            step.forward_backward()
        if step.report.outcome == SKIPPED:
            raise FloatingPointError(f"step {step.index + 1} was skipped: {step.report.reason}")
        if step.committed:
            yield step


def _master_weights(fleet: FleetManager) -> dict[Shard, torch.Tensor]:
    """Copy the fp32 weights that this rank owns to the CPU."""
    state = fleet._loop.executor.shards
    flats = [flat.detach().to("cpu", copy=True) for flat in state.masters()]
    return {shard: flats[shard.flat][shard.position : shard.position + shard.size] for shard in state.shards}
