"""How much of the time trains, how fast, how long and for how much money.

A pipeline's bubble, failures of very many chips, tokens and FLOPs per second, accelerator hours and their rent.
Not here: storage, egress, idle time; interruptions of a plan's clusters are in ``availability.py``.
"""

from __future__ import annotations

LOST_S = 19.0
"""Seconds a fleet in one piece loses to each interruption. Fitted on one row (1.2 million chips, one interruption per
chip and year: goodput .58; Decoupled DiLoCo, arXiv:2604.21428)."""

PARTS_EXPONENT = 0.8
"""M clusters lose M to this power times less than one. Fitted on one row (the same chips in eight clusters: .88)."""

YEAR_S = 365.25 * 86400


def bubble_fraction(stages: int, micro_batches: int, chunks: int = 1) -> float:
    """Idle time over all time of a stage: ``(p - 1) / (m v + p - 1)``; at least 0, below 1.

    GPipe and 1F1B idle alike (arXiv:1811.06965, section 2.3); with ``chunks`` (v) pieces of the model per stage 1F1B is
    interleaved and idles v times less (Megatron-LM, arXiv:2104.04473, section 2.2, there relative to the busy time).

    Args:
        stages: p, at least 1.
        micro_batches: m per step, at least 1.
        chunks: v, model pieces per stage.
    """
    return (stages - 1) / (micro_batches * chunks + stages - 1)


def goodput(chips: float, mtbi_s: float, clusters: int, lost_s: float = LOST_S) -> float:
    """Expected share of time spent training, 0 to 1.

    A fleet is interrupted at the sum of its chips' rates and stands still for ``lost_s`` each time (a renewal process
    whose clock stands still during repairs). Of M clusters the others go on, which gains less than the factor M of
    "M learners behave as one with M times fewer chips" (arXiv:2604.21428): see `PARTS_EXPONENT`.

    Args:
        mtbi_s: seconds between two interruptions of one chip, on average.
    """
    return 1 / (1 + chips / float(clusters**PARTS_EXPONENT) * lost_s / mtbi_s)


def tokens_per_s(sequences: float, sequence: int, step_s: float) -> float:
    """Tokens per second of the whole fleet.

    Args:
        sequences: per step, over the whole fleet.
        sequence: tokens in one.
    """
    return sequences * sequence / step_s


def flops_per_gpu(flops_per_token: float, tokens_per_second: float, gpus: int) -> float:
    """Model FLOP/s of one accelerator, recomputation not counted (as in PaLM, arXiv:2204.02311, appendix B)."""
    return flops_per_token * tokens_per_second / gpus


def gpu_hours(tokens: float, flops_per_token: float, flops_per_gpu_s: float) -> float:
    """Hours on one accelerator to train on ``tokens``.

    Args:
        flops_per_gpu_s: model FLOP/s that one accelerator reaches (peak times utilisation).
    """
    return tokens * flops_per_token / flops_per_gpu_s / 3600


def rent_usd(hours: float, usd_per_gpu_hour: float) -> float:
    """Dollars for ``hours`` of one accelerator at a price of zero or more."""
    return hours * usd_per_gpu_hour
