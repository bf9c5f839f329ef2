"""Turns a side's measurements into its figures: for the timed steps, and derived for steps of the real length."""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from typing import Any

from benchmarks.gpu.kernels import Profile, summarize_profiles
from benchmarks.gpu.meter import Timings
from benchmarks.gpu.preparation import Job


def compute_figures(
    job: Job, timings: Sequence[Timings], profiles: Sequence[Profile], peak_flops: float | None
) -> dict[str, Any]:
    """Return a side's result. `timings` and `profiles` have one entry per rank; unknown figures are None.

    The busy time comes from the profiled step, and the duration from the others, because profiling slows the host.
    """
    micro_batches = job.recipe.train.gradient_accumulation_steps
    micro_batch_tokens = job.recipe.train.global_batch_size * job.recipe.data.sequence_length // micro_batches
    step_s = statistics.median(seconds for rank in timings for seconds in rank.step_s)
    periods_s = [seconds for rank in timings for seconds in rank.micro_batch_s]
    micro_batch_s = statistics.median(periods_s) if periods_s else None
    profile = summarize_profiles(profiles, micro_batches) if any(rank.kernels for rank in profiles) else {}

    def speed(tokens_per_s: float | None) -> dict[str, float | None]:
        mfu = tokens_per_s * job.flops_per_token / peak_flops if tokens_per_s and peak_flops else None
        return {"tokens_per_s": tokens_per_s, "mfu": mfu}

    def step_of(length: int) -> dict[str, float | None]:
        duration_s = _lengthen(step_s, micro_batch_s, length - micro_batches)
        busy_s = _lengthen(profile.get("busy_s"), profile.get("micro_batch_busy_s"), length - micro_batches)
        return {
            "micro_batches": length,
            "step_s": duration_s,
            **speed(duration_s and length * micro_batch_tokens / duration_s),
            "idle": max(0.0, 1 - busy_s / duration_s) if busy_s and duration_s else None,
        }

    predicted = speed(job.predicted_tokens_per_s) | {"memory_bytes": job.predicted_memory_bytes}
    return {
        "measured": step_of(micro_batches),
        "derived": step_of(job.real_micro_batches),
        "predicted": None if job.side.is_peer else predicted,
        "micro_batch_s": micro_batch_s,
        "step_overhead_s": _lengthen(step_s, micro_batch_s, -micro_batches),
        "peak_memory_bytes": max(rank.peak_memory_bytes for rank in timings),
        "micro_batch_tokens": micro_batch_tokens,
        "flops_per_token": job.flops_per_token,
        "all_steps_s": timings[0].step_s,
        "last_loss": timings[0].last_loss,
        "warnings": list(dict.fromkeys(warning for rank in timings for warning in rank.warnings)),
        "profile": profile,
    }


def _lengthen(step_s: float | None, micro_batch_s: float | None, added: int) -> float | None:
    """Return the time of a step with `added` more micro-batches."""
    if step_s is None or not added:
        return step_s
    return None if micro_batch_s is None else step_s + added * micro_batch_s
