"""Fault injection for single training steps."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Any

import torch

from tests.fleet.harness import Rank
from tests.fleet.training import Scenario, canonical, cluster_bias, digest, start


@dataclass(frozen=True)
class Drop:
    """Closes one rail of a gateway just before the step's exchange number `index` (from 0)."""

    index: int
    cluster: int = 0
    rank: int = 0
    side: bool = False


@dataclass(frozen=True)
class LostVote:
    """Lets one cluster receive its peers' commit votes, then disconnects it without sending its own."""

    cluster: int = 0


@dataclass(frozen=True)
class Poison:
    """One rank's logits become NaN."""

    cluster: int = 0
    rank: int = 0


@dataclass(frozen=True)
class MaskedLabels:
    """Masks every label in the fleet, so that no token contributes to the loss."""


Event = Drop | LostVote | Poison | MaskedLabels
Script = tuple[tuple[int, Event | None], ...]
"""A sequence of (data step, fault to inject)."""


@dataclass
class StepTrace:
    """The outcome, failure reason, loss and resulting state hash of every attempted step."""

    outcomes: list[int] = field(default_factory=list)
    reasons: list[str] = field(default_factory=list)
    losses: list[float] = field(default_factory=list)
    states: list[str] = field(default_factory=list)
    kinds: list[str] = field(default_factory=list)
    """The kind of each exchange in the last attempted step. Only gateways record it."""

    def committed(self) -> list[tuple[float, str]]:
        """Return the loss and state hash of each committed step."""
        from moe_fragment.fabric import OK

        rows = zip(self.outcomes, self.losses, self.states, strict=True)
        return [(loss, state) for outcome, loss, state in rows if outcome == OK]


def run_script(rank: Rank, scenario: Scenario, script: Script) -> StepTrace:
    """Run the script on this rank, retrying a failed step once without its fault."""
    from moe_fragment.fabric import FAILED

    stepper = start(rank, scenario)
    trace = StepTrace()
    for step, event in script:
        for happens in (event, None):
            batches = scenario.batches(step, scenario.reader(rank.place))
            if isinstance(happens, MaskedLabels):
                batches = [replace(batch, labels=torch.full_like(batch.labels, -100)) for batch in batches]
            with inject_disconnect(rank, happens, trace), _poisoned(rank, stepper.engine.module, happens):
                report = stepper.step(rank.next_step(), batches, learning_rate=scenario.learning_rate)
            trace.outcomes.append(report.outcome)
            trace.reasons.append(report.reason)
            trace.losses.append(report.loss)
            trace.states.append(_state_digest(rank, stepper))
            if report.outcome != FAILED:
                break
    stepper.engine.destroy()
    return trace


def _state_digest(rank: Rank, stepper: Any) -> str:
    """Hash this cluster's weights, Adam moments and router biases."""
    shards = stepper.shards
    state = canonical(rank, stepper, shards.masters())
    for moment in ("exp_avg", "exp_avg_sq"):
        flats = [
            shards.moments(index).get(moment, torch.zeros_like(master))
            for index, master in enumerate(shards.masters())
        ]
        state.update({f"{name} {moment}": piece for name, piece in canonical(rank, stepper, flats).items()})
    bias = cluster_bias(rank, stepper)
    return digest(state | ({"bias": bias} if bias is not None else {}))


@contextmanager
def inject_disconnect(rank: Rank, event: Event | None, trace: StepTrace) -> Iterator[None]:
    rail = rank.fabric._gateway.side if isinstance(event, Drop) and event.side else rank.fabric._gateway.rail
    if rail is None:
        yield
        return
    original = rail.post
    here = isinstance(event, Drop) and (event.cluster, event.rank) == (rank.place.cluster, rank.place.rank)
    unheard = isinstance(event, LostVote) and event.cluster == rank.place.cluster
    trace.kinds.clear()

    def watched(kind: str, *arguments: Any, **options: Any) -> Any:
        if here and isinstance(event, Drop) and len(trace.kinds) == event.index:
            rail.drop()
        trace.kinds.append(kind)
        if unheard and kind == "verdict":
            options["to"] = ()
        return original(kind, *arguments, **options)

    rail.post = watched  # type: ignore[method-assign]
    try:
        yield
    finally:
        rail.post = original  # type: ignore[method-assign]
        if unheard:
            rail.drop()


@contextmanager
def _poisoned(rank: Rank, model: Any, event: Event | None) -> Iterator[None]:
    if not isinstance(event, Poison) or (event.cluster, event.rank) != (rank.place.cluster, rank.place.rank):
        yield
        return
    hook = model.lm_head.register_forward_hook(lambda _module, _inputs, output: output * float("nan"))
    try:
        yield
    finally:
        hook.remove()
