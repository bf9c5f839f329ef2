"""How much slower this package is expected to be than the well-tuned frameworks that `compute` was fitted on.

Each slowdown is fitted on one published run of a similar software
stack: Qwen3-30B-A3B on H100s, with activation checkpointing and one sequence of 16,384 tokens per GPU (huggingface/trl
at 26ecea7, `benchmark/sft_benchmark_notion.md`). Other models and accelerators are extrapolations.
"""

from __future__ import annotations

from dataclasses import replace

from moe_fragment.planning.fleet import Fleet

SLOWDOWN = 2.19
"""Factor on forward and backward time that plans assume. Fitted on transformers with ZeRO-3 and `grouped_mm`, the
closest published stack: 3,184 tokens/s per GPU on 32 GPUs."""
BEST_CASE_SLOWDOWN = 1.19
"""The same factor at the fast end of a predicted range. Fitted on transformers with FSDP2, FlashAttention 3 and
SonicMoE: 5,843 tokens/s per GPU on 16 GPUs, assuming that FSDP2 accumulates its gradients in one pass."""


def best_case_fleet(fleet: Fleet) -> Fleet:
    """Return a copy of the fleet in which unmeasured clusters compute at the fast end of their predicted range."""
    sites = (replace(site, slowdown=min(site.slowdown, BEST_CASE_SLOWDOWN)) for site in fleet.sites)
    return replace(fleet, sites=tuple(sites))
