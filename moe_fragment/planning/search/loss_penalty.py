"""Estimates how much traffic-saving techniques raise the loss, and how many extra tokens make up for that.

The techniques are syncing less often, hiding remote experts from the router, running frozen copies of remote experts,
and dropping tokens. A penalty of 0.01 means a 1 % higher loss than synchronous training on as many tokens.

Local steps are estimated from scaling laws and the number of outer steps, or for a fine-tune by `fine_tuning`.

The estimates ignore differences between the clusters' data. They also ignore that a cluster's router sees only part of
the global batch.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace

import numpy as np

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.dispatch_traffic import dispatch_counts
from moe_fragment.planning.cost_model.outer_state import quantizes_gradients
from moe_fragment.planning.cost_model.parameters import count, count_trainable
from moe_fragment.planning.cost_model.wire_bytes import bits_per_parameter
from moe_fragment.planning.job import Job
from moe_fragment.planning.search import fine_tuning
from moe_fragment.planning.search.strategies import PUBLISHED_PENALTIES
from moe_fragment.units import format_count

DATA_PARALLEL = (18.129, -0.0953)
DILOCO = {1: (18.363, -0.0961), 2: (18.768, -0.0969), 4: (19.762, -0.0992), 8: (21.051, -0.1018)}
"""Maps a replica count to (A, a) in loss = A N^a, for N dense parameters, 20 tokens per parameter and H = 30."""
SCALING = "Scaling laws for DiLoCo, arXiv:2503.09799"
REPLICAS_EXPONENT = 0.0116
"""Exponent of the replica count in the joint fit of arXiv:2503.09799, used to extrapolate beyond 8 replicas."""
SMALLEST = 35e6
"""Parameter count of the smallest model in arXiv:2503.09799."""
OUTER_STEPS_SCALE = {1e6: 14.5, SMALLEST: 3.5}
"""Maps active parameters to c in penalty = c / outer steps. The first covers `benchmarks.architecture.screening`: up
to 20 % after 50 outer steps. The second fits arXiv:2606.22768 at 1.5B parameters: 16.6, 9.0 and 2.2 % after 19, 38
and 190."""
MAX_OUTER_STEPS_PENALTY = 0.28
"""The largest published gap, after five outer steps (arXiv:2606.19025)."""
LARGEST = 1e10
"""Parameter count of the largest model in arXiv:2503.09799. The loss penalty is not extrapolated beyond this size."""
FITTED_EVERY = 30
EVERY_EXPONENT = 0.0057
"""Loss grows as (H / 30) to this power. Fitted on the six models with both H = 30 and H = 100 in Table 5 of
arXiv:2501.18512, whose loss rises by 0.3 to 0.8 % regardless of size."""
COMPUTE_EXPONENT = 0.0985 / 2
"""Exponent c in the scaling law loss ~ compute^-c. It is half the model-size exponent of the joint fit in
arXiv:2503.09799, because compute grows with the square of the model size."""
UNKNOWN_FACTOR = 2.0
"""Token multiplier for techniques with no published penalty, chosen by judgement. Such a plan must be twice as
fast to outrank one with a known penalty."""
BUDGET = {0.2: 0.056, 0.45: 0.014, 0.65: 0.004, 0.85: 0.0}
"""Relative loss increase by the fraction of token dispatches kept under a traffic budget. Measured on a small model."""
MASKING = {0.0: 0.0, 0.5: 0.055, 0.75: 0.055}
"""Relative loss increase from scratch, by the fraction of experts that are masked. Measured on a two-layer Qwen3-MoE
(top-4 of 16 experts) on two and four sites, with 500 steps, averaging every 10, and two seeds."""
OWNER_ONLY = {0.0: 0.0, 0.5: 0.025, 0.75: 0.043, 1.0: 0.055}
"""Relative loss increase if experts train only on their owner's tokens, by the fraction of experts that are frozen
replicas. Measured like `MASKING`, except that the last point is assumed to equal masking."""
PRETRAINED_OWNER_ONLY = {share: increase * 0.0056 / OWNER_ONLY[0.5] for share, increase in OWNER_ONLY.items()}
"""`OWNER_ONLY` for fine-tuning. On two clusters, `benchmarks.replicas.finetune` measured 0.67 %, of which int8 accounts
for 0.11 %. The other points are assumed to shrink in proportion."""
PRETRAINED_MASKING = 3.510 / 3.185 - 1
"""Relative increase in the held-out loss of granite-3.1-1b-a400m after 30 steps with half of its experts masked. It is
charged for any fraction, because masking a quarter already made the gradients unrelated to the true ones."""
REPLICA_QUANTIZATION = {"none": 0.0, "int8": 0.0011, "int4": 3.203 / 3.185 - 1}
"""Relative loss increase of that model with quantized replicas: on one batch for int8, and after 30 steps for int4."""
_STUDIED_BITS = 8
"""With int8 gradients, `benchmarks.architecture.study` ended within 0.7 % of exact training. A plan records only its
bits per value, so fp8 counts as int8."""
_PRECISION = 0.05


@dataclass(frozen=True, kw_only=True)
class Penalty:
    """A training configuration's expected loss increase over synchronous data-parallel training."""

    relative: float
    """The known part of the increase, as a non-negative fraction of the loss."""
    unknown: tuple[str, ...]
    """Techniques in the plan that may raise the loss further but have no published figure."""
    source: str
    interval: tuple[float, float] | None = None
    """The 95 % interval of the mean change in test loss, if similar fine-tunes have been measured."""
    not_measured: str = ""
    """What puts the plan outside the evidence, such as `on 12 clusters`. `relative` then only serves to rank it."""
    from_tasks: float = 0.0
    """The part of `relative` that was measured on answers, whose loss falls faster with tokens than that of text."""

    def describe(self) -> str:
        """Say how the loss compares with that of exact training, or return an empty string if it is the same."""
        if self.not_measured:
            return f"not measured {self.not_measured}"
        if self.interval is not None:
            change = f"about {self.rounded:.0%} higher" if self.rounded else "about the same"
            return f"{change}, judging by {fine_tuning.SOURCE}"
        if self.unknown and self.relative >= 0.001:
            return f"at least {self.relative:.1%} higher"
        if 0 < self.relative < 0.001:
            return "less than 0.1% higher"
        return f"{self.relative:.1%} higher" if self.relative else ""

    @property
    def rounded(self) -> float:
        """`relative` in steps of 5 %, which is the precision of the measured fine-tunes."""
        return _PRECISION * round(self.relative / _PRECISION)

    @property
    def tokens_factor(self) -> float:
        """The factor by which training tokens must grow to reach the loss of synchronous training."""
        on_tasks = 1 + self.from_tasks
        on_text = (1 + self.relative) / on_tasks
        factor = on_text ** (1 / COMPUTE_EXPONENT) * on_tasks ** (1 / fine_tuning.TOKENS_EXPONENT)
        return factor * (UNKNOWN_FACTOR if self.unknown else 1.0)


_NO_PENALTY = Penalty(relative=0.0, unknown=(), source="gradients are summed in every step")


def penalty(job: Job, candidate: Candidate, *, stale_replicas: bool = False) -> Penalty:
    """Estimate how much the configuration `candidate` raises the loss compared with synchronous training.

    The estimate covers infrequent syncs and techniques that reduce expert traffic, such as dropping tokens. Clusters
    may also run frozen copies of remote experts. Set `stale_replicas` if the links are too slow to keep those copies up
    to date; the result then lists this as a penalty of unknown size.
    """
    estimate = _fine_tuning_penalty if fine_tuning.is_fine_tuning(job) else _pretraining_penalty
    total = estimate(job, candidate)
    for increase, source in _expert_penalties(job, candidate):
        relative = (1 + total.relative) * (1 + increase) - 1
        total = replace(total, relative=relative, source=f"{total.source}; {source}")
    if stale_replicas:
        return replace(
            total, unknown=(*total.unknown, "the links are too slow to keep the replicas up to date")
        )
    return total


def _expert_penalties(job: Job, candidate: Candidate) -> Iterator[tuple[float, str]]:
    """Yield a loss penalty for each technique that `candidate` uses to send fewer tokens to other clusters.

    The techniques are hiding remote experts from the router, running frozen local copies of them, and dropping tokens
    to meet a traffic budget. Each item is (relative loss increase, note on how that figure was measured).
    """
    if candidate.masks_pretrained(job):
        yield candidate.masked_steps * PRETRAINED_MASKING, "masking: measured on a pretrained model"
    elif candidate.masked_steps:  # This costs far more loss than a budget does, so a budget adds nothing.
        remote = _remote_share(job, candidate)
        source = f"masking {remote:.0%} of the experts: measured on a small new model"
        yield candidate.masked_steps * _interpolate(MASKING, remote), source
    elif candidate.mode.keeps_replicas and (remote := _remote_share(job, candidate)):
        if increase := REPLICA_QUANTIZATION[job.replica_quantization]:
            yield increase, f"{job.replica_quantization} replicas: measured on a pretrained model"
        if count_trainable(job.model).experts:
            table, model = (
                (PRETRAINED_OWNER_ONLY, "pretrained") if job.is_pretrained else (OWNER_ONLY, "small new")
            )
            source = f"experts train only on their owner's tokens: measured on a {model} model"
            yield _interpolate(table, remote), source
    elif job.traffic_budget or job.shared_bytes:
        requested, kept = (counts.sum() for counts in dispatch_counts(job, candidate))
        if kept != requested:
            source = f"keeping {kept / requested:.0%} of dispatches: measured on a small model"
            yield _interpolate(BUDGET, kept / requested), source


def _remote_share(job: Job, candidate: Candidate) -> float:
    """Return the mean fraction of experts that are remote from a cluster's point of view.

    An expert is remote if another cluster owns it. The mean over clusters is weighted by their batch sizes.
    """
    total = sum(candidate.pinned)
    remote = sum(
        batch * (total - own) for batch, own in zip(candidate.batches, candidate.pinned, strict=True)
    )
    return remote / max(1, candidate.sequences * job.model.num_experts)


def _interpolate(table: Mapping[float, float], at: float) -> float:
    return float(np.interp(at, [*table], [*table.values()]))


def _drifts(candidate: Candidate) -> bool:
    """Return whether several clusters take local steps on their own data."""
    return candidate.has_local_steps and sum(map(bool, candidate.batches)) > 1


def _fine_tuning_penalty(job: Job, candidate: Candidate) -> Penalty:
    is_screened = quantizes_gradients(candidate) and fine_tuning.replicates_adapters(job, candidate)
    if not _drifts(candidate) and not candidate.uses_replicas and not is_screened:
        return replace(_NO_PENALTY, not_measured=_lossy_transfer(job, candidate))
    loss = fine_tuning.fine_tuning_loss(job, candidate)
    return Penalty(
        relative=loss.expected,
        from_tasks=loss.expected,
        interval=loss.interval,
        not_measured=loss.not_measured,
        unknown=("asynchronous updates",) if candidate.mode.sync.asynchronous else (),
        source=fine_tuning.SOURCE if loss.interval else "assumed from the most similar fine-tunes",
    )


def _lossy_transfer(job: Job, candidate: Candidate) -> str:
    """Name what a synchronous plan loses on its links, or return an empty string."""
    if len(candidate.batches) == 1:
        return ""
    if candidate.sends_tokens and (job.traffic_budget or job.shared_bytes):
        return "with a traffic budget"
    if (candidate.sends_tokens or candidate.mode.splits_layers) and job.dispatch_quantization != "none":
        return "with quantized activations"
    if candidate.every > 1:
        return f"with {candidate.every} steps between syncs"
    return "with quantized gradients" if quantizes_gradients(candidate) else ""


def _pretraining_penalty(job: Job, candidate: Candidate) -> Penalty:
    """Estimate how much the sync strategy raises the loss compared with synchronous training.

    DiLoCo's scaling laws have been published only for dense models. The MoE is therefore treated as a dense model with
    the same number of active parameters.
    """
    if not _drifts(candidate):
        is_studied = bits_per_parameter(candidate.codec) >= _STUDIED_BITS and not job.is_pretrained
        is_unmeasured = quantizes_gradients(candidate) and not is_studied
        return replace(_NO_PENALTY, not_measured="with quantized gradients" if is_unmeasured else "")
    clusters = sum(1 for batch in candidate.batches if batch)
    unknown = []
    if candidate.strategy not in PUBLISHED_PENALTIES:
        unknown.append(f"{candidate.strategy} is assumed to match DiLoCo")
    size = count(job.model).active_without_embedding
    ratio = replicas_penalty(size, clusters) * max(1.0, (candidate.every / FITTED_EVERY) ** EVERY_EXPONENT)
    relative = max(0.0, ratio - 1)
    source = f"{SCALING}; H: arXiv:2501.18512"
    if size > LARGEST:
        source += "; extrapolated from 10B"
    outer_steps = job.steps / candidate.every
    if (of_short_run := outer_steps_penalty(size, outer_steps)) > relative:
        relative = of_short_run
        source = f"{math.ceil(outer_steps):,} outer steps: arXiv:2606.22768"
        if size < SMALLEST:
            source += " and our study of a small model"
    if size < SMALLEST and math.isinf(outer_steps):
        unknown.append(f"local steps below {format_count(SMALLEST)} active parameters")
    not_measured = "for continued pre-training" if job.is_pretrained else ""
    if bits_per_parameter(candidate.codec) < 4:
        not_measured = "with this codec"
    return Penalty(relative=relative, unknown=tuple(unknown), source=source, not_measured=not_measured)


def outer_steps_penalty(parameters: float, outer_steps: float) -> float:
    """Estimate the relative loss increase from local steps in a run with so many outer steps."""
    scale = np.interp(math.log(parameters), np.log([*OUTER_STEPS_SCALE]), [*OUTER_STEPS_SCALE.values()])
    return min(MAX_OUTER_STEPS_PENALTY, float(scale) / outer_steps)


def replicas_penalty(parameters: float, replicas: int) -> float:
    """Estimate the ratio of DiLoCo's loss to the loss of data-parallel training.

    The estimate uses published scaling laws, which were fitted with 30 inner steps for 1, 2, 4 and 8 replicas. Replica
    counts in between are interpolated on a log-log scale. The result is at least 1.
    """
    size = min(parameters, LARGEST)
    if replicas > max(DILOCO):
        return replicas_penalty(parameters, max(DILOCO)) * (replicas / max(DILOCO)) ** REPLICAS_EXPONENT
    below = max(known for known in DILOCO if known <= replicas)
    above = min(known for known in DILOCO if known >= replicas)
    part = math.log(replicas / below) / math.log(above / below) if above > below else 0.0
    losses = [math.log(a) + b * math.log(size) for a, b in (DILOCO[below], DILOCO[above], DATA_PARALLEL)]
    return max(1.0, math.exp((1 - part) * losses[0] + part * losses[1] - losses[2]))
