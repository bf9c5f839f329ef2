"""Applies the option rules of recipes to the planner's training configurations."""

from __future__ import annotations

from functools import lru_cache
from typing import Any

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.job import Job
from moe_fragment.planning.mode import resolve_plan_mode
from moe_fragment.schema import FieldError
from moe_fragment.settings import options
from moe_fragment.settings.option_rules import Conflict, find_conflict

CANDIDATE_FIELDS = {
    "sync.strategy": "strategy",
    "sync.every": "every",
    "sync.codec": "codec",
    "sync.overlap_grad_reduce": "overlap_grad_reduce",
    "experts.exchange": "exchange",
    "experts.exchange_every": "exchange_every",
    "experts.interleave": "interleave",
    "experts.overlap_forward_backward": "overlap_forward_backward",
    "experts.delay_wgrad": "delay_wgrad",
    "experts.expert_parallel": "expert_parallel",
    "zero_optimization.stage": "zero",
    "zero_optimization.offload_optimizer": "offload",
    "pipeline.stages": "stages",
    "tensor_parallel.autotp_size": "tensor_parallel",
}
"""The field of `Candidate` that stands for each setting."""
_UNCOMPRESSED = ("fp32", "float32", "32-bit")


def allows(
    candidate: Candidate, *, object_store: bool = False, failover: bool = False, **changes: Any
) -> bool:
    """Return whether the rules allow `candidate` with `changes` to its fields.

    `object_store` and `failover` say whether the recipe sets `fabric.object_store` and `fabric.failover_after`.
    """
    return _find_conflict(_read_fields(candidate, changes), "", object_store, failover) is None


def allows_exchange(job: Job, exchange: str) -> bool:
    """Return whether the rules allow this value of `experts.exchange` with the format of the job's experts."""
    values = {"experts.exchange": exchange, options.QUANTIZED_EXPERTS.key: job.expert_quantization or "none"}
    return find_conflict(values) is None


def check_options(candidate: Candidate, cluster: str = "", **changes: Any) -> None:
    """Raise `FieldError`, with the name of a field of `Candidate`, if one cluster's options cannot be combined."""
    if conflict := _find_conflict(_read_fields(candidate, changes), cluster):
        raise FieldError(CANDIDATE_FIELDS[conflict.option.setting], conflict.message)


@lru_cache
def check_zero_stage(zero: int, stages: int) -> None:
    """Raise `FieldError` if the rules refuse this ZeRO stage with this number of pipeline stages."""
    if conflict := find_conflict({options.ZERO_3.key: zero, options.PIPELINE.key: stages}):
        raise FieldError("zero", conflict.message)


def _read_fields(candidate: Candidate, changes: dict[str, Any]) -> tuple[Any, ...]:
    fields = vars(candidate) | changes
    return tuple(fields[name] for name in CANDIDATE_FIELDS.values())


@lru_cache(maxsize=4096)
def _find_conflict(
    fields: tuple[Any, ...], cluster: str, object_store: bool = False, failover: bool = False
) -> Conflict | None:
    values = dict(zip(CANDIDATE_FIELDS, fields, strict=True))
    if values["sync.codec"] in _UNCOMPRESSED:
        del values["sync.codec"]
    if object_store:
        values[options.OBJECT_STORE.key] = True
    if failover:
        values[options.AUTOMATIC_FAILOVER.key] = True
    mode = resolve_plan_mode(values["sync.strategy"], values["experts.exchange"])
    if mode.splits_layers:
        # The planner writes a cross-cluster pipeline as a strategy with local routing.
        values[options.CROSS_CLUSTER_PIPELINE.key] = True
        del values["experts.exchange"]
    else:
        values[options.GRADIENT_SYNC.key] = not mode.sync.has_local_steps and values["sync.every"] == 1
    return find_conflict(values, cluster)
