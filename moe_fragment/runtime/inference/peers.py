"""How a cluster keeps its inference passes in step with the other clusters, and what a failed exchange does.

Between steps, the clusters vote after every MoE layer and repeat the layer if its exchange failed anywhere. Unlike a
whole forward pass, which appends to the KV cache, the routed experts have no state and can be repeated. All clusters
see the same sequence of vote results, so they repeat, continue or give up together.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import NamedTuple

import torch

from moe_fragment.fabric import FAILED, OK, Fabric, FleetError
from moe_fragment.models.fragmented import Fragmented
from moe_fragment.runtime.between_steps import BetweenSteps, ModelUnavailableError


class Pass(NamedTuple):
    """What an idle rank must know about a forward pass to run the same collectives with the same dtypes."""

    entry: int
    """The module that was called: 1 for the decoder, and one more for each wrapper around it."""
    autocast: int
    """An index into `AUTOCAST_DTYPES`."""


NO_PASS = Pass(0, 0)
AUTOCAST_DTYPES = (None, torch.bfloat16, torch.float16)


class Peers:
    """The other clusters of an inference block. This base class is for local routing."""

    error: FleetError | None = None
    """The failure that made the current pass invalid."""

    def agree(self, wanted: Pass) -> Pass:
        """Return a pass that some cluster wants to run, or `NO_PASS`. `wanted` is equal on all ranks of a cluster."""
        return wanted

    def run_layer(self, compute: Callable[[], torch.Tensor], hidden_TD: torch.Tensor) -> torch.Tensor:
        """Return the output of an MoE layer's routed experts, which `compute` evaluates on `hidden_TD`."""
        return compute()


class PeersInStep(Peers):
    """Inference inside a training step or an evaluator, whose own commit vote discards the results after a failure."""

    def __init__(self, fabric: Fabric) -> None:
        self._fabric = fabric

    def agree(self, wanted: Pass) -> Pass:
        fabric = self._fabric
        rows = torch.zeros(fabric.clusters, len(wanted))
        if fabric.local_rank == 0:
            rows[fabric.cluster] = torch.tensor(wanted)
        rows = fabric.fleet_sum(rows)
        is_connected = fabric.cluster_min(int(fabric.failure is None))
        return _any_pass(rows.tolist()) if is_connected else wanted


class PeersBetweenSteps(Peers):
    """Inference whose results reach the script, so that no output of a failed exchange may be used."""

    def __init__(self, fabric: Fabric, fragmented: Fragmented, between_steps: BetweenSteps) -> None:
        self._fabric = fabric
        self._fragmented = fragmented
        self._between_steps = between_steps

    def agree(self, wanted: Pass) -> Pass:
        if self.error is not None:
            raise self.error
        _, rows = self._commit(lambda: None, wanted)
        return _any_pass(rows)

    def run_layer(self, compute: Callable[[], torch.Tensor], hidden_TD: torch.Tensor) -> torch.Tensor:
        # The error is raised after the pass. ZeRO-3 and FSDP could not continue from an unfinished one.
        if self.error is None:
            with suppress(FleetError):
                return self._commit(compute, ())[0]
        return torch.zeros_like(hidden_TD)

    def _commit[T](
        self, work: Callable[[], T], values: Sequence[float]
    ) -> tuple[T, Iterable[Sequence[float]]]:
        """Repeat `work` until it succeeds on all clusters. Return its result and every cluster's `values`."""
        fabric = self._fabric
        between_steps = self._between_steps
        try:
            for _ in range(between_steps.attempts):
                with torch.inference_mode(False), torch.no_grad():  # training reuses the replicas
                    between_steps.require_experts()
                with fabric.commit_scope(between_steps.progress.step) as scope:
                    self._fragmented.set_present_clusters(scope.present)
                    result = work()
                    vote = scope.vote(OK, values)
                if vote.outcome != FAILED:
                    return result, vote.ballots.values()
            raise ModelUnavailableError(
                f"inference failed {between_steps.attempts} times in a row: "
                f"{fabric.failure_reason() or 'see the logs of the other clusters'}. Check the links, and that all "
                "ranks of all clusters call generate() or enter fleet.inference() at the same step"
            )
        except FleetError as error:
            self.error = error
            raise


def _any_pass(rows: Iterable[Sequence[float]]) -> Pass:
    return max(Pass(*map(int, row)) for row in rows)
