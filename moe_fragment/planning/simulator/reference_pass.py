"""The time and traffic of DPO's reference model, which runs all micro-batches forward before each training step.

The pass runs like an evaluation: it sends unquantized tokens to remote experts, drops none, and fetches no weights.
Its time is a closed-form estimate without overlap, which omits ZeRO-3's gathers and the copy from host memory.
"""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

import numpy as np

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.fleet import Fleet
from moe_fragment.planning.job import Job
from moe_fragment.planning.simulator.links import Links, Messages
from moe_fragment.planning.simulator.passes import passes
from moe_fragment.planning.simulator.traffic import traffic_of

_EXACT = {"dispatch_quantization": "none", "traffic_budget": None, "shared_bytes": None}


class ReferencePass(NamedTuple):
    """What the reference model adds to one step."""

    compute_s: np.ndarray
    """Seconds on each cluster."""
    wait_s: float
    sent: np.ndarray
    """Bytes, indexed by [source, target]."""


def reference_pass(job: Job, fleet: Fleet, candidate: Candidate, *, exchanges: bool) -> ReferencePass:
    """Estimate the reference pass of a step. Set `exchanges` if the step uses experts on other clusters."""
    exchange = "tokens" if candidate.mode.gathers_weights else candidate.exchange
    candidate = replace(candidate, exchange=exchange, interleave=1)
    traffic = traffic_of(job.model_copy(update=_EXACT), fleet, candidate)
    links = Links(fleet)
    clusters = len(fleet.sites)
    micro_batches = candidate.micro_batches
    stages = [stage["F"] for stage in passes(traffic, candidate, links, exchanges=exchanges)]
    stage_s = np.array([stage.compute_s for stage in stages])
    sent = np.zeros((clusters, clusters))
    wait_s = 0.0
    if candidate.mode.splits_layers:
        owners = np.repeat(np.arange(clusters), candidate.stages_C)
        stage_s = stage_s[np.arange(len(stages)), owners, None]
        sent = micro_batches * traffic.boundary[0] * np.eye(clusters, k=1)
        wait_s = _transfer_s(links.messages(sent))
    for stage in stages:
        for layer_exchange in stage.exchanges:
            sent += micro_batches * stage.layers * layer_exchange.messages.size
            wait_s += micro_batches * stage.layers * _transfer_s(layer_exchange.messages)
    compute_s = stage_s.sum(axis=0) + (micro_batches - 1) * stage_s.max(axis=0)
    return ReferencePass(compute_s, wait_s, sent)


def _transfer_s(messages: Messages) -> float:
    return max(0.0, float((messages.serial_s + messages.latency_s).max()))
