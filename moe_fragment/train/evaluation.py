"""Fleet-wide evaluation: every rank takes part with the same number of forwards, whatever its share of the text."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

import torch

from moe_fragment.fabric import FAILED, OK, Fabric, FleetError
from moe_fragment.train.cluster_engine import ClusterEngine
from moe_fragment.train.loss import Batch

_BATCH = 8
"""Sequences per forward."""


def evaluate(
    engine: ClusterEngine,
    fabric: Fabric,
    sequences: torch.Tensor,
    *,
    step: int,
    replicas: Sequence[int],
    replica: int,
    filler: int,
    retries: int,
    come_together: Callable[[], None] = lambda: None,
    shares: Sequence[tuple[int, int]] | None = None,
    recompute: Callable[[Batch], None] | None = None,
) -> tuple[float, int]:
    """Mean cross-entropy (nats per token) of `sequences` and how many tokens that is; collective over the fleet.

    Args:
        engine: of this rank.
        fabric: of this rank.
        sequences: int64 [n, S + 1], the same on every rank of the fleet.
        step: number for the exchanges.
        replicas: how many ranks of each cluster read data of their own (of a pipeline one for all stages).
        replica: which of those of its cluster this rank is, or belongs to.
        filler: token of the batch that a rank with nothing left runs.
        retries: how often a failed exchange is tried again.
        come_together: called before each attempt, for clusters that may be at different steps.
        shares: first and end of each of this rank's batches, where every cluster runs all sequences.
        recompute: called on every rank with the same sequence, while tokens can travel.

    Raises:
        FleetError: it keeps failing.
    """
    for _ in range(retries + 1):
        come_together()
        with fabric.meeting(step) as meeting:
            engine.fragmented.reach(meeting.present)
            if shares is None:
                parts = _dealt(sequences, fabric, replicas, replica)
            else:
                parts = [sequences[first:end] for first, end in shares]
            batches = [Batch.of(part, filler) for part in parts]
            sums = torch.tensor(engine.evaluate(batches), dtype=torch.float64)
            if recompute is not None:
                recompute(Batch.of(sequences[:1], filler))
            verdict = meeting.decide(OK, fabric.cluster_sum(sums).tolist())
        if verdict.outcome != FAILED:
            tokens, total = (sum(row[part] for row in verdict.values_CV) for part in (0, 1))
            return total / tokens, int(tokens)
    raise FleetError(
        f"the evaluation after step {step} failed {retries + 1} times in a row: {fabric.cause()}"
    )


def _dealt(
    sequences: torch.Tensor, fabric: Fabric, replicas: Sequence[int], replica: int
) -> list[torch.Tensor]:
    """This rank's batches. It has every ranks-th sequence, and so some of every domain: where trunk copies differ, a
    cluster's own is best at the cluster's own text.
    """
    reading = fabric.reading
    ranks = sum(replicas[cluster] for cluster in reading)
    rank = sum(replicas[cluster] for cluster in reading if cluster < fabric.cluster) + replica
    own = sequences[rank::ranks] if fabric.cluster in reading else sequences[:0]
    forwards = math.ceil(math.ceil(len(sequences) / ranks) / _BATCH)
    return [own[at * _BATCH : (at + 1) * _BATCH] for at in range(forwards)]
