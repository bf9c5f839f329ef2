"""Enumerates the communication settings that the planner tries for each expert placement.

The settings determine how clusters synchronize and how they use each other's experts.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Mapping
from dataclasses import replace

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.candidate_rules import allows
from moe_fragment.planning.cost_model.wire_bytes import bits_per_parameter, describe_codec
from moe_fragment.planning.job import Job
from moe_fragment.planning.search.fine_tuning import is_fine_tuning, replicates_adapters
from moe_fragment.planning.search.strategies import (
    ADAPTER_GRIDS,
    AVERAGING_GRID,
    DISPATCH_GRID,
    EVERY,
    SEARCH_GRIDS,
    SearchGrid,
)
from moe_fragment.settings.sections import ExchangeMode
from moe_fragment.settings.strategies import STRATEGIES, StrategyName
from moe_fragment.settings.sync import FEW_OUTER_STEPS

CODECS = {describe_codec(codec): codec for codec in (None, "bf16", "int8", "int4", "fp4", "sign")}
"""Maps the planner's codec descriptions to recipe names. Codecs of 4 bits or more have no measurable loss
penalty (arXiv:2604.21428, arXiv:2501.18512). Narrower ones do in pre-training, so only adapters use `sign`."""
LEAST_ROUNDS = 4
"""Minimum number of syncs in a run. The search skips sync intervals that are too long to reach it."""
REPLICATED = (0.0, 0.5, 1.0)
"""Fractions of replicated experts to try."""


def exchanges(candidate: Candidate, *, experts: int, top_k: int) -> Iterator[tuple[ExchangeMode, int]]:
    """Yield the ways in which the plan `candidate` could use other clusters' experts, as (mode, n) pairs.

    The modes are:

    * `tokens`: send tokens to the expert's cluster.
    * `weights`: fetch the expert's weights.
    * `replicas`: use a frozen local copy of the expert.
    * `local`: route only to the cluster's own experts. Every cluster must hold at least `top_k` experts.

    The mode applies once every n steps. The other steps use `local`.
    """
    if len(candidate.batches) == 1 or not experts or not any(candidate.pinned):
        yield "local", 1
        return
    can_route_locally = min(candidate.pinned) + candidate.replicated >= top_k
    yield "tokens", 1
    yield "weights", 1
    yield "replicas", 1
    if can_route_locally:
        yield "tokens", 10
        yield "weights", 10
        yield "local", 1


def prefers_averaging(job: Job) -> bool:
    """Return whether a job is a fine-tune or a short run, in which outer momentum overshoots."""
    return is_fine_tuning(job) or job.steps < FEW_OUTER_STEPS * min(EVERY)


def search_grids(job: Job, candidate: Candidate) -> Mapping[StrategyName, SearchGrid]:
    """Return the sync settings to try for a job with the expert placement of `candidate`."""
    grids = {**SEARCH_GRIDS, "allreduce": DISPATCH_GRID} if candidate.always_sends_tokens else SEARCH_GRIDS
    if not prefers_averaging(job):
        return grids
    if replicates_adapters(job, candidate):
        return {**grids, **ADAPTER_GRIDS}
    return {**grids, "local_sgd": AVERAGING_GRID}


def drifts_despite_dispatch(candidate: Candidate) -> bool:
    """Return whether clusters take local steps although tokens are dispatched in every step.

    Plans do so only on request. The clusters already wait for each other, and the tokens are most of the traffic, so
    local steps save little time for their cost in loss.
    """
    return candidate.always_sends_tokens and candidate.has_local_steps


def strategies(
    candidate: Candidate,
    layers: int,
    steps: float,
    grids: Mapping[StrategyName, SearchGrid] = SEARCH_GRIDS,
) -> Iterator[Candidate]:
    """Yield a copy of the plan `candidate` for each sync strategy and combination of sync settings to try.

    `layers`, the model's depth, caps the number of Streaming DiLoCo fragments. `steps`, the length of the run, rules
    out sync intervals that would give too few syncs.
    """
    if len(candidate.batches) == 1:
        yield candidate
        return
    for name, strategy in STRATEGIES.items():
        grid = grids.get(name)
        if grid is None or not allows(candidate, strategy=name):
            continue
        fragments = sorted({min(number, layers) for number in grid.fragments})
        for every, codec, parts, overlap in itertools.product(
            grid.every, grid.codecs, fragments, grid.overlaps
        ):
            rare = strategy.has_local_steps and LEAST_ROUNDS * every > steps
            late = overlap and not strategy.asynchronous and overlap * parts >= every
            description = describe_codec(codec)
            if not rare and not late:
                yield replace(
                    candidate,
                    strategy=name,
                    every=every,
                    fragments=parts,
                    overlap=overlap,
                    codec=description,
                    error_feedback=codec in grid.error_feedback or None,
                    requantize=grid.requantize and bits_per_parameter(description) < 16,
                )


def unsupported_dtypes(job: Job) -> tuple[str, ...]:
    """Return the dtypes of `job` that can be planned for, but that `moe-fragment launch` cannot train with.

    The result is `("fp8",)`, `("fp16",)` or empty.
    """
    return ("fp8",) if job.fp8 else ("fp16",) if job.dtype == "fp16" else ()
