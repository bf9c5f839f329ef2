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
    """Check that the options of the training configuration `candidate` can be used together.

    Raises:
        FieldError: an option is invalid or conflicts with another. The error names the field to change.
    """
    strategy, exchange, experts = candidate.strategy, candidate.exchange, job.model.num_experts
    placed = sum(candidate.pinned) + candidate.replicated
    if placed != experts:
        raise FieldError(
            "pinned",
            f"expected pinned and replicated experts to sum to {experts}, got {placed}. Every expert of a layer "
            "must be either pinned to one cluster or replicated on all clusters",
        )
    for field in ("every", "exchange_every", "fragments", "interleave", "micro_batches"):
        if getattr(candidate, field) < 1:
            raise FieldError(field, f"expected at least 1, got {getattr(candidate, field)}")
    in_flight = candidate.overlap * candidate.fragments
    if strategy in PARAMETER and candidate.overlap and in_flight >= candidate.every:
        raise FieldError(
            "overlap",
            f"each model fragment must finish syncing before the next starts; with {candidate.fragments} fragments "
            f"every {candidate.every} steps, the overlap must be under {candidate.every / candidate.fragments:g} "
            f"steps, got {candidate.overlap}",
        )
    if strategy in ASYNCHRONOUS and candidate.uses_remote_experts:
        raise FieldError(
            "exchange",
            f"strategy {strategy} is asynchronous and cannot use other clusters' experts; expected "
            f"exchange mode 'local' or 'replicas', got '{exchange}'",
        )
    if strategy == "pipeline" and exchange != "local":
        raise FieldError(
            "exchange",
            f"strategy '{strategy}' cannot use other clusters' experts; expected exchange mode 'local', got "
            f"'{exchange}'",
        )
    if strategy == "pipeline" and candidate.replicated != experts:
        raise FieldError(
            "replicated",
            f"expected all {experts} experts of a layer to count as replicated, got {candidate.replicated}; "
            "strategy 'pipeline' does not divide a layer's experts between clusters",
        )
    for field in ("layers", "cover"):
        if strategy != "pipeline" and getattr(candidate, field):
            raise FieldError(
                field, f"has no effect with strategy {strategy}; remove it or use strategy pipeline"
            )
    if strategy != "pipeline" and set(candidate.stages_C) - {candidate.stages}:
        raise FieldError(
            "engines",
            f"expected {candidate.stages} pipeline stages on every cluster with strategy {strategy}; use the same "
            "stage count everywhere, or set strategy='pipeline'",
        )
    if candidate.cover < 0:
        raise FieldError(
            "cover",
            f"expected at least 0, got {candidate.cover}; this is the number of extra micro-batches that "
            "the pipeline keeps in flight to hide a link's delay",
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
            f"interleaving chunks of a micro-batch is not supported {conflict}; set interleave to 1, got "
            f"{candidate.interleave}",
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
            f"has no effect, because exchange mode '{exchange}' never uses other clusters' experts; set "
            f"exchange_every to 1, got {candidate.exchange_every}",
        )
