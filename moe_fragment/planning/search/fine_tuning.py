"""Estimates how quantized gradients, local steps and frozen replicas change the test loss of a fine-tune.

Scaling laws for pre-training do not apply: a fine-tune has few outer steps, and its loss on answers is close to zero.
The measured runs are described in `docs/benchmarks/sites.md` and `docs/benchmarks/task.md`.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.outer_state import has_error_feedback, quantizes_gradients
from moe_fragment.planning.cost_model.parameters import count, count_trainable
from moe_fragment.planning.cost_model.wire_bytes import bits_per_parameter
from moe_fragment.planning.job import Job


class Change(NamedTuple):
    """A mean relative change in test loss against exact training, and half the width of its 95 % interval."""

    mean: float
    margin: float


INT8_GRADIENTS = {2: Change(0.005, 0.026), 4: Change(0.008, 0.009), 8: Change(0.006, 0.033)}
"""Gradients in int8, by the number of clusters. This and the next three tables are from `benchmarks.sites.screen`."""
INT4_GRADIENTS = {2: Change(0.041, 0.024), 4: Change(0.044, 0.025), 8: Change(0.056, 0.024)}
"""Gradients in int4."""
OVERLAPPED = {2: Change(0.092, 0.051), 4: Change(0.120, 0.051), 8: Change(0.223, 0.025)}
"""Overlapped local SGD in int4, after every step."""
RARE_SIGNS = {2: Change(0.267, 0.044), 4: Change(0.496, 0.065), 8: Change(0.870, 0.093)}
"""Local SGD with one bit per value, every `MEASURED_EVERY` steps."""
SOURCE = "LoRA fine-tunes of 100 steps on a small model"
MEASURED_EVERY = 10
MOMENTUM_INCREASE = {30: 1.04, 256: 0.099}
"""The increase from outer momentum, by the length of the run. The first is the mean of three runs of Granite 3.1 1B.
The second is LoRA on Qwen3.6-27B: docs/BENCHMARK_RESULTS.md of the project yeto, at commit 8977faa."""
REPLICAS_INCREASE = 0.087
"""The increase from frozen replicas: the mean of two 30-step runs of Granite 3.1 1B on two clusters."""
TOKENS_EXPONENT = 0.5
"""Exponent c in loss ~ tokens^-c. With half the batch, the loss on SNIPS was 41 % higher after 30 steps."""
EVERY_EXPONENT = 0.1
"""Above `MEASURED_EVERY`, the loss is assumed to grow as the sync interval to this power. Chosen by judgement."""
PRETRAINING_STEPS = 3000
"""From this length, training all weights of a pretrained model counts as continued pre-training."""
_ADAPTER_SHARE = 0.25
_OVERLAPPED_DELAY = 1.0
_RARE_DELAY = (MEASURED_EVERY - 1) / 2
_SCREENED_STRATEGIES = ("allreduce", "overlapped_local_sgd", "local_sgd")
_MIN_BITS = 4


@dataclass(frozen=True, kw_only=True)
class FineTuningLoss:
    """The predicted change in a fine-tune's test loss, as a fraction of the loss of exact training."""

    expected: float
    """The non-negative value that ranks plans. Outside the evidence, it comes from the most similar runs."""
    interval: tuple[float, float] | None = None
    not_measured: str = ""
    """If there is no interval, what sets the plan apart from the measured runs, such as `on 12 clusters`."""


def trains_adapters(job: Job) -> bool:
    """Return whether a job freezes a pretrained model's experts and most of its trunk, as LoRA does."""
    if not job.is_pretrained or not job.model.frozen_expert_weights:
        return False
    return count_trainable(job.model).trunk < _ADAPTER_SHARE * count(job.model).trunk


def replicates_adapters(job: Job, candidate: Candidate) -> bool:
    """Return whether every cluster trains all adapters, as in the measured runs."""
    return trains_adapters(job) and candidate.replicates_model


def is_fine_tuning(job: Job) -> bool:
    """Return whether the evidence on fine-tuning applies to a job, rather than that on pre-training."""
    return job.is_pretrained and (job.steps < PRETRAINING_STEPS or trains_adapters(job))


def learning_rate_factor(job: Job, candidate: Candidate) -> float:
    """Return how much higher the learning rate should be than in exact training.

    The clusters' local updates point in different directions, so their mean is shorter than each of them. With
    overlapped local SGD, the best rate was 1, 1.4 and 2 times that of exact training on 2, 4 and 8 clusters.
    """
    averages_updates = candidate.has_local_steps and candidate.strategy in _SCREENED_STRATEGIES
    if not averages_updates or candidate.has_outer_momentum or not replicates_adapters(job, candidate):
        return 1.0
    clusters = min(_effective_clusters(candidate), max(OVERLAPPED))
    return math.sqrt(max(1.0, clusters / 2))


def fine_tuning_loss(job: Job, candidate: Candidate) -> FineTuningLoss:
    """Predict the loss of a plan with quantized gradients, local steps or frozen replicas."""
    change = _sync_change(candidate)
    ratio = max(1.0, 1 + change.mean)
    if candidate.has_local_steps:
        ratio *= max(1.0, _mean_delay(candidate) / _RARE_DELAY) ** EVERY_EXPONENT
    if candidate.has_local_steps and candidate.has_outer_momentum:
        ratio *= 1 + _interpolate(MOMENTUM_INCREASE, min(job.steps, PRETRAINING_STEPS))
    if candidate.uses_replicas:
        ratio *= 1 + REPLICAS_INCREASE
    if difference := _unmeasured_setting(job, candidate):
        return FineTuningLoss(expected=ratio - 1, not_measured=difference)
    interval = (change.mean - change.margin, change.mean + change.margin)
    return FineTuningLoss(expected=ratio - 1, interval=interval)


def _sync_change(candidate: Candidate) -> Change:
    """Interpolate between the measured methods by the number of clusters and by the delay of updates."""
    clusters = _effective_clusters(candidate)
    if quantizes_gradients(candidate):
        table = INT8_GRADIENTS if bits_per_parameter(candidate.codec) >= 8 else INT4_GRADIENTS
        return _on_clusters(table, clusters)
    if not candidate.has_local_steps:
        return Change(0.0, 0.0)
    rare = _on_clusters(RARE_SIGNS, clusters)
    if bits_per_parameter(candidate.codec) < _MIN_BITS:
        return rare
    pairs = zip(_on_clusters(OVERLAPPED, clusters), rare, strict=True)
    delays = (_OVERLAPPED_DELAY, _RARE_DELAY)
    return Change(*(float(np.interp(_mean_delay(candidate), delays, pair)) for pair in pairs))


def _effective_clusters(candidate: Candidate) -> float:
    """Return the number of equal clusters whose mean is as noisy as the plan's. A small share counts for little."""
    return candidate.sequences**2 / sum(batch**2 for batch in candidate.batches)


def _mean_delay(candidate: Candidate) -> float:
    """Return how many steps a cluster takes on average before it gets another cluster's step."""
    overlap = candidate.every if candidate.overlaps_interval else candidate.overlap
    return (candidate.every - 1) / 2 + overlap


def _on_clusters(table: Mapping[int, Change], clusters: float) -> Change:
    means = {1: 0.0} | {number: change.mean for number, change in table.items()}
    margins = {1: 0.0} | {number: change.margin for number, change in table.items()}
    return Change(_interpolate(means, clusters), _interpolate(margins, clusters))


def _interpolate(table: Mapping[int, float], at: float) -> float:
    """Interpolate over the logarithm of the keys."""
    return float(np.interp(math.log(at), np.log(list(table)), list(table.values())))


def _unmeasured_setting(job: Job, candidate: Candidate) -> str:
    """Name a setting that none of the screened runs had, or return an empty string."""
    clusters = len(candidate.batches)
    has_momentum = candidate.has_local_steps and candidate.has_outer_momentum
    is_rare = candidate.strategy == "local_sgd" and candidate.every >= MEASURED_EVERY
    settings = {
        "for this mode of fine-tuning": has_momentum or candidate.strategy not in _SCREENED_STRATEGIES,
        "for full fine-tuning": job.model.trainable is None,
        "for this choice of trainable weights": not trains_adapters(job),
        "with frozen replicas": candidate.uses_replicas,
        "with pinned experts": any(candidate.pinned),
        "for DPO": job.dpo is not None,
        "for preference pairs": job.uses_pairs,
        f"with {job.optimizer}": job.optimizer != "adamw",
        f"on {clusters} clusters": clusters > max(OVERLAPPED),
        f"with {candidate.every} steps between syncs": _mean_delay(candidate) > _RARE_DELAY,
        "with this codec": bits_per_parameter(candidate.codec) < (1 if is_rare else _MIN_BITS),
        "without error feedback": bits_per_parameter(candidate.codec) < 8
        and not has_error_feedback(candidate),
    }
    return next((name for name, is_set in settings.items() if is_set), "")
