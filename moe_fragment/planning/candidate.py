"""One way to train a job on a fleet: everything the search chooses."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Literal, NamedTuple

from moe_fragment.planning.job import Job
from moe_fragment.settings.sections import ExchangeMode
from moe_fragment.settings.strategies import StrategyName

PlannedStrategy = Literal[StrategyName, "pipeline"]
"""Strategies of recipes, and what they call a `chain`."""


class Engine(NamedTuple):
    """How one cluster runs its layers; see `Candidate`."""

    zero: Literal[0, 1, 2, 3]
    offload: bool
    stages: int


@dataclass(frozen=True, kw_only=True)
class Candidate:
    """One way to train. Sequences over clusters are in the order of the fleet's sites."""

    strategy: PlannedStrategy
    """How the trunk is synced; ``pipeline``: the layers are split over the clusters instead, activations cross, and
    every cluster holds all experts of its layers (all ``replicated``)."""
    batches: tuple[int, ...]
    """Sequences per step of each cluster: its share of the job's batch."""
    pinned: tuple[int, ...]
    """Experts per layer that only this cluster holds."""
    replicated: int = 0
    """Experts per layer that every cluster holds; with the pinned ones they are all."""
    every: int = 1
    """H: steps between two syncs of the same parameter."""
    fragments: int = 1
    """Parts of the trunk that are synced one after another."""
    overlap: int = 0
    """Tau: steps a fragment's transfer may take; of ``decoupled``, until the answer to a push is waited for."""
    codec: str = "fp32"
    """How trunk contributions are encoded, as ``wire`` writes it."""
    early: bool = False
    """Whether a sum of gradients begins during the last backward."""
    exchange: ExchangeMode = "tokens"
    """What crosses for tokens of experts elsewhere."""
    exchange_every: int = 1
    """Steps from one with exchange to the next."""
    interleave: int = 1
    """Parts of a micro-batch that take turns while tokens travel."""
    ahead: bool = False
    """Whether a forward runs in the waits of the backward before it."""
    defer: int = 0
    """Layers of a micro-batch whose experts may put off their weights' gradients."""
    row_codec: str = "bf16"
    """How dispatched and combined rows are encoded, as ``wire`` writes it."""
    zero: Literal[0, 1, 2, 3] = 1
    """ZeRO stage inside clusters."""
    offload: bool = False
    """Optimizer state lives in host memory."""
    recompute: bool | None = None
    """Layers run forward again in backward; None for as the job has it."""
    stages: int = 1
    """Stages of the pipeline inside each cluster."""
    micro_batches: int = 1
    """Micro-batches of a step."""
    local_parallel: bool = False
    """A cluster's experts are spread over its ranks (of a stage)."""
    layers: tuple[int, ...] = ()
    """Of a ``pipeline``, the decoder layers of each cluster; none for as many on all stages."""
    cover: int = 0
    """Of a ``pipeline``, micro-batches that go forward early for each link."""
    engines: tuple[Engine, ...] = ()
    """Each cluster's own `zero`, `offload` and, in a ``pipeline``, `stages`; none if all have the same."""

    def of(self, cluster: int) -> Candidate:
        """The same with a cluster's own engine."""
        return replace(self, **self.engines[cluster]._asdict()) if self.engines else self

    @property
    def stages_C(self) -> tuple[int, ...]:
        """Stages of each cluster."""
        return tuple(engine.stages for engine in self.engines) or (self.stages,) * len(self.batches)

    def recomputes(self, job: Job) -> bool:
        """Whether layers run forward again in backward."""
        return job.activation_checkpointing if self.recompute is None else self.recompute

    @property
    def sequences(self) -> int:
        """Sequences per step of the whole fleet."""
        return sum(self.batches)
