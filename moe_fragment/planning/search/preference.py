"""Weighs a plan's time and cost against what it gives up in model quality.

A concession is the factor by which a plan must be more economical to be worth a loss of quality. The factors are
chosen by judgement, because the loss of a rounded expert or a smaller adapter depends on the task.
"""

from __future__ import annotations

import math

from moe_fragment.planning.search.result import PlanRow

NEARLY_AS_FAST = 1.25
"""A plan that takes at most this many times as long as another is nearly as fast."""
NEGLIGIBLE_S = 600.0
"""Saving this much of a whole run is worth no loss of quality."""
CODEC_CONCESSION = 1.05
"""Where tokens are dispatched, gradients get the most exact codec that slows a step by at most this factor."""
_QUANTIZATION_CONCESSIONS = {"native": 1.05, "int8": 1.5, "int4": 2.25}
"""`native` rounds nothing. Its factor only keeps it out of recipes that it does not speed up."""
_REPLICAS_CONCESSION = 1.5
"""With frozen replicas, a pinned expert learns only from its own cluster's part of the data."""


def quantization_concession(quantization: str | None) -> float:
    """Return the concession for a value of `model.expert_quantization`."""
    return _QUANTIZATION_CONCESSIONS.get(quantization or "none", 1.0)


def concession(row: PlanRow) -> float:
    """Return the product of a plan's concessions."""
    replicas = _REPLICAS_CONCESSION if row.candidate.uses_replicas else 1.0
    return replicas * quantization_concession(row.job.expert_quantization)


def burden(row: PlanRow) -> float:
    """Return the seconds per useful token, raised for paid traffic and for concessions. Lower is better.

    Without concessions, it is proportional to the geometric mean of a run's time and cost on a given fleet.
    """
    rent = row.rent_usd_per_hour
    cost_factor = 1 + row.traffic_usd_per_hour / rent if rent else 1.0
    return concession(row) * math.sqrt(cost_factor) / row.useful_tokens_per_s
