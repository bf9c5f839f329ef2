"""Chooses the number of chunks into which a micro-batch is split, so that one computes while another is sent."""

from __future__ import annotations

import functools
from dataclasses import replace

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.layout import stage_ranks
from moe_fragment.planning.cost_model.stack import best_case_fleet
from moe_fragment.planning.fleet import Fleet
from moe_fragment.planning.job import Job
from moe_fragment.planning.search.screen import Screen

MAX_INTERLEAVE = 16
"""Maximum number of interleaved chunks per micro-batch."""
_CHUNKS = (2, 3, 4, 6, 8, 12)
_MIN_GAIN = 0.01
"""The share of a step that more chunks must save. They also make matmuls smaller, which is not modelled."""


def with_best_interleave(job: Job, fleet: Fleet, candidate: Candidate) -> Candidate:
    """Return `candidate` with as many chunks as shorten its step.

    More chunks hide more of the links, but each repeats the host's work and the accumulation of gradients. Both weigh
    most on fast GPUs, so the fast end of their predicted range decides. If it shows no clear difference, the
    fleet's own speed does. A chunk needs a sequence on every rank.
    """
    sequences = (
        batch // (stage_ranks(site, candidate) * candidate.micro_batches)
        for batch, site in zip(candidate.batches, fleet.sites, strict=True)
    )
    most = min(MAX_INTERLEAVE, *sequences)
    if most < 2:
        return candidate
    fast = best_case_fleet(fleet)

    @functools.cache
    def passes_s(chunks: int, *, is_fast: bool) -> float:
        split = replace(candidate, interleave=chunks)
        return Screen.within_budget(job, fast if is_fast else fleet, split).passes_s(split)

    best = candidate.interleave
    for chunks in (*(chunks for chunks in _CHUNKS if chunks < most), most):
        gain = 1 - passes_s(chunks, is_fast=True) / passes_s(best, is_fast=True)
        if abs(gain) < _MIN_GAIN:
            gain = 1 - passes_s(chunks, is_fast=False) / passes_s(best, is_fast=False)
        if gain < _MIN_GAIN:
            break
        best = chunks
    return replace(candidate, interleave=best)
