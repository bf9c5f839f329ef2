"""What training apart costs in loss, from published fits, and a budget for tokens, as measured; and in tokens.

A penalty is relative: .01 is a loss 1 % higher after as many tokens. Not here: penalties of a data mixture that
differs between clusters, of routing that follows fewer tokens.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

import numpy as np

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.dispatch_traffic import dispatch_counts
from moe_fragment.planning.cost_model.parameters import count
from moe_fragment.planning.job import Job
from moe_fragment.planning.search.strategies import HAS_PUBLISHED_PENALTY

DATA_PARALLEL = (18.129, -0.0953)
DILOCO = {1: (18.363, -0.0961), 2: (18.768, -0.0969), 4: (19.762, -0.0992), 8: (21.051, -0.1018)}
"""(A, a) of loss = A N^a after 20 tokens per parameter, for N dense parameters and that many replicas, H = 30."""
SCALING = "Scaling laws for DiLoCo, arXiv:2503.09799"
REPLICAS_EXPONENT = 0.0116
"""Exponent of the number of replicas in the same paper's joint fit; used beyond its 8."""
LARGEST = 1e10
"""Parameters of the largest model of that paper; larger ones get its penalty, not a smaller one."""
FITTED_EVERY = 30
EVERY_EXPONENT = 0.0057
"""Exponent of H / 30. Fitted on the six models of Streaming DiLoCo's table 5 that have both H = 30 and H = 100
(arXiv:2501.18512): .3 to .8 % higher loss, whatever the size."""
COMPUTE_EXPONENT = 0.0985 / 2
"""Loss falls with compute to that power: the joint fit's exponent of N, where compute grows as N squared."""
UNKNOWN_FACTOR = 2.0
"""Tokens that count as one where nobody published a penalty. A judgement, not a measurement: such a plan has to be
twice as fast before it is ranked above one whose loss is known."""
BUDGET = {0.2: 0.056, 0.45: 0.014, 0.65: 0.004, 0.85: 0.0}
"""Penalty by the part of their trips that a budget leaves to tokens, of a small model: docs/experiments/travel.md."""


@dataclass(frozen=True, kw_only=True)
class Penalty:
    """What a candidate loses against a fleet whose gradients are summed in every step."""

    relative: float
    """Part of the loss, 0 or more; where nobody knows, the part that is known."""
    unknown: tuple[str, ...]
    """What else may cost loss, and has no published figure."""
    source: str

    @property
    def tokens_factor(self) -> float:
        """Tokens that do what one does without the penalty."""
        factor = (1 + self.relative) ** (1 / COMPUTE_EXPONENT)
        return factor * (UNKNOWN_FACTOR if self.unknown else 1.0)


def penalty(job: Job, candidate: Candidate) -> Penalty:
    """The penalty of a candidate."""
    found = _strategy_penalty(job, candidate)
    if not (job.link_bytes or job.shared_bytes) or candidate.exchange_every > 1:  # which costs far more
        return found
    asked, taken = (each.sum() for each in dispatch_counts(job, candidate))
    if taken == asked:
        return found
    lost = float(np.interp(taken / asked, [*BUDGET], [*BUDGET.values()]))
    source = f"{found.source}; tokens take {taken / asked:.0%} of their trips, as measured on a small model"
    return replace(found, relative=(1 + found.relative) * (1 + lost) - 1, source=source)


def _strategy_penalty(job: Job, candidate: Candidate) -> Penalty:
    """Of its strategy and exchange.

    Dense models' fits at the job's active parameters, which is itself a judgement: nobody published such a fit for
    mixtures of experts.
    """
    clusters = sum(1 for batch in candidate.batches if batch)
    unknown = []
    if candidate.exchange == "local" and any(candidate.pinned) and len(candidate.batches) > 1:
        unknown.append("tokens reach only their own cluster's experts")
    if candidate.exchange_every > 1:
        unknown.append(f"tokens reach all experts in one step of {candidate.exchange_every} only")
    if candidate.strategy not in HAS_PUBLISHED_PENALTY or clusters == 1:
        return Penalty(relative=0.0, unknown=tuple(unknown), source="gradients are summed in every step")
    if not HAS_PUBLISHED_PENALTY[candidate.strategy]:
        unknown.append(f"{candidate.strategy} is taken to be as good as DiLoCo")
    size = count(job.model).active_without_embedding
    found = replicas_penalty(size, clusters) * max(1.0, (candidate.every / FITTED_EVERY) ** EVERY_EXPONENT)
    source = f"{SCALING}; H: arXiv:2501.18512"
    if size > LARGEST:
        source += "; extrapolated from 10B"
    return Penalty(relative=max(0.0, found - 1), unknown=tuple(unknown), source=source)


def replicas_penalty(parameters: float, replicas: int) -> float:
    """Loss with so many replicas and H = 30 over that of data parallel training, at least 1.

    Between the replicas that were fitted the logarithm of the loss is interpolated over that of their number.
    """
    size = min(parameters, LARGEST)
    if replicas > max(DILOCO):
        return replicas_penalty(parameters, max(DILOCO)) * (replicas / max(DILOCO)) ** REPLICAS_EXPONENT
    below = max(known for known in DILOCO if known <= replicas)
    above = min(known for known in DILOCO if known >= replicas)
    part = math.log(replicas / below) / math.log(above / below) if above > below else 0.0
    losses = [math.log(a) + b * math.log(size) for a, b in (DILOCO[below], DILOCO[above], DATA_PARALLEL)]
    return max(1.0, math.exp((1 - part) * losses[0] + part * losses[1] - losses[2]))
