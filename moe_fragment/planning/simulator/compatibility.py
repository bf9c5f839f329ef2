"""What goes together: exchange modes with strategies, as recipes are checked too."""

from __future__ import annotations

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.job import Job
from moe_fragment.schema import FieldError
from moe_fragment.settings.sections import NO_OUTPUTS
from moe_fragment.settings.strategies import STRATEGIES

GRADIENT = tuple(name for name, known in STRATEGIES.items() if known.acts == "gradients")
"""Strategies that act in every step."""
PARAMETER = tuple(name for name, known in STRATEGIES.items() if known.acts == "rounds")
"""Strategies that act on weights, every H steps."""
ASYNCHRONOUS = tuple(name for name, known in STRATEGIES.items() if known.acts == "pushes")
"""Strategies that push every H steps and wait for no other cluster."""


def can_overlap_reduce(job: Job, candidate: Candidate) -> bool:
    """Whether the sum of gradients could begin during the last backward."""
    whole_gradients = candidate.zero in (1, 2) and candidate.stages == 1
    return candidate.strategy in GRADIENT and whole_gradients and bool(job.model.num_experts)


def check(job: Job, candidate: Candidate) -> None:
    """Refuse what does not compose.

    Raises:
        FieldError: names the field to change.
    """
    strategy, exchange, experts = candidate.strategy, candidate.exchange, job.model.num_experts
    placed = sum(candidate.pinned) + candidate.replicated
    if placed != experts:
        raise FieldError("pinned", f"expected all {experts} experts to have a place, got {placed}")
    for field in ("every", "exchange_every", "fragments", "interleave", "micro_batches"):
        if getattr(candidate, field) < 1:
            raise FieldError(field, f"expected at least 1, got {getattr(candidate, field)}")
    under_way = candidate.overlap * candidate.fragments
    if strategy in PARAMETER and candidate.overlap and under_way >= candidate.every:
        raise FieldError(
            "overlap",
            f"expected less than {candidate.every} / {candidate.fragments} steps, got {candidate.overlap}: one "
            "fragment is under way at a time",
        )
    if strategy in (*ASYNCHRONOUS, "pipeline") and exchange != "local":
        raise FieldError("exchange", f"expected local with {strategy}, got {exchange}")
    if strategy == "pipeline" and candidate.replicated != experts:
        raise FieldError(
            "replicated",
            f"expected all {experts} with pipeline, where layers are split and not experts, "
            f"got {candidate.replicated}",
        )
    for field in ("layers", "cover"):
        if strategy != "pipeline" and getattr(candidate, field):
            raise FieldError(field, f"has no effect with {strategy}, only with pipeline")
    if strategy != "pipeline" and set(candidate.stages_C) - {candidate.stages}:
        raise FieldError("engines", f"expected {candidate.stages} stages on every cluster with {strategy}")
    if candidate.cover < 0:
        raise FieldError("cover", f"expected at least 0, got {candidate.cover}")
    if strategy in ASYNCHRONOUS and not STRATEGIES[strategy].uses_fragments:
        for field, value, only in (
            ("fragments", candidate.fragments, 1),
            ("overlap", candidate.overlap, 0),
        ):
            if value != only:
                raise FieldError(field, f"expected {only} with {strategy}, got {value}")
    if str(exchange) == "outputs":
        raise FieldError("exchange", NO_OUTPUTS)
    if candidate.interleave > 1 and (exchange != "tokens" or candidate.zero == 3):
        why = f"with {exchange}" if exchange != "tokens" else "with ZeRO-3"
        raise FieldError("interleave", f"expected 1 {why}, got {candidate.interleave}")
    for field in ("ahead", "defer"):
        if getattr(candidate, field) and (
            exchange != "tokens" or candidate.zero == 3 or candidate.stages > 1
        ):
            raise FieldError(field, "expected tokens that travel, without ZeRO-3 or a pipeline")
    if candidate.early and not can_overlap_reduce(job, candidate):
        raise FieldError(
            "early",
            "expected a model with experts and a sum of gradients, under ZeRO 1 or 2 without a pipeline",
        )
    if candidate.exchange_every > 1 and exchange not in ("tokens", "weights"):
        raise FieldError("exchange_every", f"expected 1 with {exchange}, got {candidate.exchange_every}")
