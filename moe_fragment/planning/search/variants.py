"""What the search tries: strategies with their H, fragments, overlap and codec, exchange modes, points on the line."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from dataclasses import replace

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.wire_bytes import describe_codec
from moe_fragment.planning.job import Job
from moe_fragment.planning.search.strategies import SEARCH_GRIDS
from moe_fragment.settings.sections import ExchangeMode
from moe_fragment.settings.strategies import STRATEGIES

CODECS = {describe_codec(codec): codec for codec in (None, "bf16", "int8", "int4", "fp4")}
"""The planner's name of a codec, and a recipe's. None of them costs loss that anybody measured (4 bits in 12B
parameters: arXiv:2604.21428, arXiv:2501.18512; ours: docs/experiments/compression.md); fewer bits do, and
are not planned."""
LEAST_ROUNDS = 4
"""Syncs of a run at least."""
REPLICATED = (0.0, 0.5, 1.0)
"""Points on the line from all experts pinned to all replicated."""


def exchanges(candidate: Candidate, *, experts: int, top_k: int) -> Iterator[tuple[ExchangeMode, int]]:
    """Exchange modes and periods of a placement; with nothing pinned nothing has to cross.

    Tokens that stay, in some steps or in all, need `top_k` experts on each cluster.
    """
    if len(candidate.batches) == 1 or not experts or not any(candidate.pinned):
        yield "local", 1
        return
    may_stay = min(candidate.pinned) + candidate.replicated >= top_k
    yield "tokens", 1
    yield "weights", 1
    if may_stay:
        yield "tokens", 10
        yield "weights", 10
        yield "local", 1


def strategies(candidate: Candidate, layers: int, steps: float) -> Iterator[Candidate]:
    """A placement, exchange and layout under every strategy that composes with them.

    Args:
        candidate: its strategy is replaced.
        layers: of the model, which bound fragments.
        steps: of the whole run; a sync less than `LEAST_ROUNDS` times in it is not looked at.
    """
    if len(candidate.batches) == 1:
        yield candidate
        return
    for name, tried in SEARCH_GRIDS.items():
        known = STRATEGIES[name]
        if tried is None or (known.asynchronous and candidate.exchange != "local"):
            continue
        fragments = sorted({min(number, layers) for number in tried.fragments})
        for every, codec, parts, overlap in itertools.product(
            tried.every, tried.codecs, fragments, tried.overlaps
        ):
            rare = known.has_local_steps and LEAST_ROUNDS * every > steps
            late = overlap and not known.asynchronous and overlap * parts >= every
            if not rare and not late:
                yield replace(
                    candidate,
                    strategy=name,
                    every=every,
                    fragments=parts,
                    overlap=overlap,
                    codec=describe_codec(codec),
                )


def unsupported_dtypes(job: Job) -> tuple[str, ...]:
    """The number format of a job if `launch` does not train in it."""
    return ("fp8",) if job.fp8 else ("fp16",) if job.dtype == "fp16" else ()
