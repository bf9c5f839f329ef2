"""Checks that a planned training configuration is consistent, and that it follows the option rules of recipes."""

from __future__ import annotations

from collections.abc import Sequence

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.candidate_rules import check_options
from moe_fragment.planning.fleet import Site
from moe_fragment.planning.job import Job
from moe_fragment.schema import FieldError
from moe_fragment.settings.sections import NO_OUTPUTS


def check(job: Job, candidate: Candidate, sites: Sequence[Site] = ()) -> None:
    """Check that the options of the training configuration `candidate` can be used together, on `sites` if given.

    Raises:
        FieldError: an option is invalid or conflicts with another. The error names the field to change.
    """
    strategy = candidate.strategy
    mode = candidate.mode
    experts = job.model.num_experts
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
    if mode.has_outer_steps and candidate.overlap and in_flight >= candidate.every:
        raise FieldError(
            "overlap",
            f"each model fragment must finish syncing before the next starts; with {candidate.fragments} fragments "
            f"every {candidate.every} steps, the overlap must be under {candidate.every / candidate.fragments:g} "
            f"steps, got {candidate.overlap}",
        )
    if mode.splits_layers and candidate.exchange != "local":
        raise FieldError(
            "exchange",
            f"strategy '{strategy}' cannot use other clusters' experts; expected exchange mode 'local', got "
            f"'{candidate.exchange}'",
        )
    if mode.splits_layers and candidate.replicated != experts:
        raise FieldError(
            "replicated",
            f"expected all {experts} experts of a layer to count as replicated, got {candidate.replicated}; "
            "strategy 'pipeline' does not divide a layer's experts between clusters",
        )
    for field in ("layers", "warmup_micro_batches"):
        if not mode.splits_layers and getattr(candidate, field):
            raise FieldError(
                field, f"has no effect with strategy {strategy}; remove it or use strategy pipeline"
            )
    if not mode.splits_layers and set(candidate.stages_C) - {candidate.stages}:
        raise FieldError(
            "engines",
            f"expected {candidate.stages} pipeline stages on every cluster with strategy {strategy}; use the same "
            "stage count everywhere, or set strategy='pipeline'",
        )
    if candidate.warmup_micro_batches < 0:
        raise FieldError(
            "warmup_micro_batches",
            f"expected at least 0, got {candidate.warmup_micro_batches}; this is the number of extra "
            "micro-batches that the pipeline keeps in flight to hide a link's delay",
        )
    if mode.sync.asynchronous and not mode.sync.uses_fragments:
        for field, value, only in (("fragments", candidate.fragments, 1), ("overlap", candidate.overlap, 0)):
            if value != only:
                raise FieldError(field, f"expected {only} with strategy {strategy}, got {value}")
    if str(candidate.exchange) == "outputs":
        raise FieldError("exchange", NO_OUTPUTS)
    if candidate.overlap_grad_reduce and not experts:
        raise FieldError(
            "overlap_grad_reduce", "overlapping the gradient all-reduce with backward requires an MoE model"
        )
    if not sites:
        for cluster in range(len(candidate.batches)):
            check_options(candidate.of(cluster))
    for cluster, site in enumerate(sites):
        _check_cluster(candidate.of(cluster), site)


def _check_cluster(layout: Candidate, site: Site) -> None:
    # As in a recipe, expert parallelism has no effect on a stage with one rank.
    check_options(layout, site.name, expert_parallel=layout.expert_parallel and site.ranks > layout.stages)
    if layout.tensor_parallel < 1 or site.ranks % layout.tensor_parallel:
        raise FieldError(
            "tensor_parallel",
            f"expected a divisor of {site.name}'s {site.ranks} ranks, got {layout.tensor_parallel}",
        )
