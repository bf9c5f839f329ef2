"""Sums of a loss and its metrics, which add up over micro-batches, ranks and clusters."""

from __future__ import annotations

import json
import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

import torch

from moe_fragment.fabric import FAILED, OK, CommitScope, Fabric
from moe_fragment.sync.batched_copies import to_host

Scalar = float | torch.Tensor


@dataclass(frozen=True)
class _Ballot:
    tokens: float
    loss: float
    terms: float
    metrics_bytes: int


@dataclass
class LossTotals:
    """The summed loss of some micro-batches."""

    tokens: float = 0
    """Number of label tokens."""
    loss: float | torch.Tensor = 0.0
    terms: float = 0
    """Number of terms in `loss` and in each metric: tokens or samples."""
    metrics: dict[str, float] = field(default_factory=dict)

    @property
    def mean_loss(self) -> float:
        """The mean loss per term, or NaN without terms."""
        return float(self.loss) / self.terms if self.terms else math.nan

    @property
    def mean_metrics(self) -> dict[str, float]:
        """The mean of each metric per term."""
        return {name: total / self.terms for name, total in self.metrics.items() if self.terms}

    def add(self, other: LossTotals) -> None:
        """Add the sums of further micro-batches."""
        self.tokens += other.tokens
        self.loss = self.loss + other.loss
        self.terms += other.terms
        self.metrics = _sum_by_name([self.metrics, other.metrics])

    def over_cluster(self, fabric: Fabric) -> LossTotals:
        """Return the sums over this cluster's ranks; collective over the cluster."""
        totals = LossTotals()
        for values in fabric.cluster_gather([self.tokens, float(self.loss), self.terms, self.metrics]):
            totals.add(LossTotals(*values))
        return totals

    def over_fleet(self, fabric: Fabric, scope: CommitScope) -> LossTotals | None:
        """Vote in `scope`, and return the sums over all ranks of the fleet, or None if an exchange has failed."""
        local = self.over_cluster(fabric)
        # The metrics travel as text, because only the last stage of a pipeline knows their names.
        text = json.dumps(local.metrics).encode() if local.metrics else b""
        vote = scope.vote(OK, _Ballot(local.tokens, float(local.loss), local.terms, len(text)))
        if vote.outcome == FAILED:
            return None
        totals = LossTotals()
        for ballot in vote.ballots.values():
            totals.add(LossTotals(ballot.tokens, ballot.loss, ballot.terms))
        if longest := max(ballot.metrics_bytes for ballot in vote.ballots.values()):
            padded = scope.vote(OK, text.ljust(longest, b"\0"))
            if padded.outcome == FAILED:
                return None
            texts = (bytes(map(int, ballot)).rstrip(b"\0") for ballot in padded.ballots.values())
            totals.metrics = _sum_by_name(map(json.loads, filter(None, texts)))
        return totals


class DeviceTotals:
    """Collects the sums of micro-batches without waiting for the device that computes them."""

    def __init__(self) -> None:
        self._rows: list[tuple[list[Scalar], list[str]]] = []

    def add(self, tokens: Scalar, loss: Scalar, terms: Scalar, metrics: Mapping[str, Scalar]) -> None:
        """Add one micro-batch. The arguments are the fields of `LossTotals`, and must not be modified afterwards."""
        self._rows.append(([tokens, loss, terms, *metrics.values()], list(metrics)))

    def read(self) -> LossTotals:
        """Return the sums over all micro-batches, after one wait for the device."""
        on_host = to_host(value for row, _ in self._rows for value in row if isinstance(value, torch.Tensor))
        totals = LossTotals()
        for row, names in self._rows:
            values = [next(on_host).item() if isinstance(value, torch.Tensor) else value for value in row]
            tokens, loss, terms, *metrics = values
            loss = loss if terms else 0.0  # The mean over no terms may have been NaN.
            totals.add(LossTotals(tokens, loss, terms, dict(zip(names, metrics, strict=True))))
        return totals


def _sum_by_name(parts: Iterable[Mapping[str, float]]) -> dict[str, float]:
    sums: dict[str, float] = {}
    for part in parts:
        for name, value in part.items():
            sums[name] = sums.get(name, 0.0) + value
    return sums
