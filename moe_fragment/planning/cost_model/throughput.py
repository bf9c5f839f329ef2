"""Formulas for pipeline bubbles, large-scale goodput, throughput and training cost."""

from __future__ import annotations

LOST_S = 19.0
"""Downtime per interruption. Fitted on a goodput of 0.58 for 1.2 million chips in one cluster, each interrupted
once a year (Decoupled DiLoCo, arXiv:2604.21428, as quoted by secondary sources)."""

PARTS_EXPONENT = 0.8
"""Splitting a fleet into M clusters divides its downtime by M to this power. Fitted on a goodput of 0.88 for 1.2
million chips in eight clusters."""

YEAR_S = 365.25 * 86400


def bubble_fraction(stages: int, micro_batches: int, chunks: int = 1) -> float:
    """Return the idle fraction `(p - 1) / (m v + p - 1)` for p stages, m micro-batches and v chunks per stage.

    GPipe and 1F1B have v = 1 (arXiv:1811.06965, section 2.3), and interleaved 1F1B has more (arXiv:2104.04473,
    section 2.2). Stages are assumed to be equal and transfers free; otherwise the bubble is larger.
    """
    return (stages - 1) / (micro_batches * chunks + stages - 1)


def goodput(chips: float, mtbi_s: float, clusters: int, lost_s: float = LOST_S) -> float:
    """Estimate the fraction of time that is spent training rather than recovering from failures.

    The estimate is `1 / (1 + chips / clusters^PARTS_EXPONENT * lost_s / mtbi_s)`. `PARTS_EXPONENT` is a fitted constant
    for how much splitting the chips into clusters reduces downtime.

    The formula ignores that repair times vary, and that a run may need a minimum number of clusters. The planner
    therefore uses the more detailed `availability` module instead.

    Args:
        mtbi_s: the mean time between interruptions of one chip.
        lost_s: the downtime per interruption.
    """
    return 1 / (1 + chips / float(clusters**PARTS_EXPONENT) * lost_s / mtbi_s)


def tokens_per_s(sequences: float, sequence: int, step_s: float) -> float:
    """Return the throughput for a global batch of `sequences` sequences of `sequence` tokens each."""
    return sequences * sequence / step_s


def flops_per_gpu(flops_per_token: float, tokens_per_second: float, gpus: int) -> float:
    """Return the model FLOP/s per accelerator, excluding recomputation (PaLM, arXiv:2204.02311, appendix B)."""
    return flops_per_token * tokens_per_second / gpus


def gpu_hours(tokens: float, flops_per_token: float, flops_per_gpu_s: float) -> float:
    """Return the GPU hours needed to train on `tokens`, given the achieved model FLOP/s per GPU."""
    return tokens * flops_per_token / flops_per_gpu_s / 3600


def rent_usd(hours: float, usd_per_gpu_hour: float) -> float:
    """Return the price of `hours` GPU hours, excluding storage, traffic and idle time."""
    return hours * usd_per_gpu_hour
