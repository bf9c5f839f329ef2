"""Checks that the options of a planned training configuration can be combined, by the same rules as in recipe files."""

from __future__ import annotations

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.job import Job
from moe_fragment.schema import FieldError
from moe_fragment.settings.sections import NO_OUTPUTS
from moe_fragment.settings.strategies import STRATEGIES

GRADIENT = tuple(name for name, known in STRATEGIES.items() if known.acts == "gradients")
"""Strategies that reduce gradients in every step."""
PARAMETER = tuple(name for name, known in STRATEGIES.items() if known.acts == "rounds")
"""Strategies that combine weights in an outer step every H steps."""
ASYNCHRONOUS = tuple(name for name, known in STRATEGIES.items() if known.acts == "pushes")
"""Strategies in which each cluster sends its update to a server every H steps, without waiting for other clusters."""


def can_overlap_reduce(job: Job, candidate: Candidate) -> bool:
    """Return whether the gradient all-reduce can overlap with the last backward pass."""
    whole_gradients = candidate.zero in (1, 2) and candidate.stages == 1
    return candidate.strategy in GRADIENT and whole_gradients and bool(job.model.num_experts)


def check(job: Job, candidate: Candidate) -> None:
    """Raise a `FieldError` that names the field to change if the candidate's options are incompatible."""
    strategy, exchange, experts = candidate.strategy, candidate.exchange, job.model.num_experts
    placed = sum(candidate.pinned) + candidate.replicated
    if placed != experts:
        raise FieldError(
            "pinned",
            f"expected pinned and replicated experts to sum to {experts}, the model's experts per layer, "
            f"got {placed} (a pinned expert is on one cluster, a replicated expert on all)",
        )
    for field in ("every", "exchange_every", "fragments", "interleave", "micro_batches"):
        if getattr(candidate, field) < 1:
            raise FieldError(field, f"expected at least 1, got {getattr(candidate, field)}")
    in_flight = candidate.overlap * candidate.fragments
    if strategy in PARAMETER and candidate.overlap and in_flight >= candidate.every:
        raise FieldError(
            "overlap",
            f"expected less than sync interval / fragments = {candidate.every} / {candidate.fragments} steps, "
            f"got {candidate.overlap}: only one fragment can be in flight",
        )
    if strategy in ASYNCHRONOUS and candidate.uses_remote_experts:
        raise FieldError("exchange", f"expected local or replicas with strategy {strategy}, got {exchange}")
    if strategy == "pipeline" and exchange != "local":
        raise FieldError(
            "exchange",
            f"expected local with strategy {strategy}, which cannot use other clusters' experts, got {exchange}",
        )
    if strategy == "pipeline" and candidate.replicated != experts:
        raise FieldError(
            "replicated",
            f"expected all {experts} experts, got {candidate.replicated}: with strategy pipeline, each cluster "
            "holds every expert of its layers",
        )
    for field in ("layers", "cover"):
        if strategy != "pipeline" and getattr(candidate, field):
            raise FieldError(
                field, f"has no effect with strategy {strategy}; remove it or use strategy pipeline"
            )
    if strategy != "pipeline" and set(candidate.stages_C) - {candidate.stages}:
        raise FieldError(
            "engines",
            f"expected {candidate.stages} pipeline stages on every cluster with strategy {strategy}; "
            "only strategy pipeline allows the number to differ between clusters",
        )
    if candidate.cover < 0:
        raise FieldError(
            "cover", f"expected at least 0 extra warm-up micro-batches per link, got {candidate.cover}"
        )
    if strategy in ASYNCHRONOUS and not STRATEGIES[strategy].uses_fragments:
        for field, value, only in (("fragments", candidate.fragments, 1), ("overlap", candidate.overlap, 0)):
            if value != only:
                raise FieldError(field, f"expected {only} with strategy {strategy}, got {value}")
    if str(exchange) == "outputs":
        raise FieldError("exchange", NO_OUTPUTS)
    if candidate.interleave > 1 and (exchange != "tokens" or candidate.zero == 3):
        conflict = f"with exchange mode {exchange}" if exchange != "tokens" else "with ZeRO-3"
        raise FieldError(
            "interleave",
            f"expected 1 {conflict}, which cannot interleave chunks of a micro-batch, "
            f"got {candidate.interleave}",
        )
    for field in ("ahead", "defer"):
        if getattr(candidate, field) and (
            exchange != "tokens" or candidate.zero == 3 or candidate.stages > 1
        ):
            raise FieldError(
                field,
                "requires token dispatch (exchange='tokens'), a ZeRO stage below 3 and no pipeline parallelism",
            )
    if candidate.early and not can_overlap_reduce(job, candidate):
        raise FieldError(
            "early",
            "overlapping the gradient all-reduce with backward requires an MoE model, a strategy that syncs "
            "gradients in every step, ZeRO stage 1 or 2, and no pipeline parallelism",
        )
    if candidate.exchange_every > 1 and not candidate.uses_remote_experts:
        raise FieldError(
            "exchange_every",
            f"expected 1 with exchange mode {exchange}, which never uses other clusters' experts, "
            f"got {candidate.exchange_every}",
        )
