"""The main rail's traffic: the token transfers and collectives that a training step depends on."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import torch

from moe_fragment.codecs import HostCopy
from moe_fragment.fabric.lanes import Lane
from moe_fragment.fabric.rails import ExchangeError, Rail
from moe_fragment.fabric.roster import Roster
from moe_fragment.fabric.routes import Route, RouteTable, TwoPhase
from moe_fragment.fabric.step_failure import StepFailure
from moe_fragment.fabric.transfer import Transfer
from moe_fragment.fabric.transfer_queue import TransferQueue


class MainRail:
    """Starts token transfers and runs collectives. An error is recorded in `failure` instead of being raised."""

    def __init__(self, roster: Roster, lane: Lane, queue: TransferQueue, failure: StepFailure) -> None:
        self._roster = roster
        self._queue = queue
        self._failure = failure
        self._routes = RouteTable(
            lane, roster.clusters, on_failure=failure.record, healthy=lambda: failure.error is None
        )

    def attach(self, rail: Rail) -> None:
        """Send the lane's traffic over `rail`. Gateways only."""
        self._routes.rail = rail

    def open_route(
        self, rows: torch.Tensor | HostCopy, sent_C: list[int], channel: str, where: str
    ) -> Transfer[tuple[Route, torch.Tensor]]:
        """Start dispatching `sent_C[c]` rows to each cluster c. `where` is a prefix for error messages."""

        def phases(host: torch.Tensor, copy: HostCopy) -> TwoPhase[tuple[Route, torch.Tensor]]:
            route, arrived = yield from self._routes.open(host, sent_C, channel, where)
            return route, copy.answer(arrived)

        return self._queue.submit_two_phase(phases, rows)

    def forward(self, route: Route, rows: torch.Tensor | HostCopy, channel: str) -> Transfer[torch.Tensor]:
        """Start sending one row per token in the direction of the dispatch."""
        return self._start_on_route(self._routes.forward, route, rows, channel)

    def reverse(self, route: Route, rows: torch.Tensor | HostCopy, channel: str) -> Transfer[torch.Tensor]:
        """Start returning one row per token to the ranks that dispatched the tokens."""
        return self._start_on_route(self._routes.reverse, route, rows, channel)

    def _start_on_route(
        self,
        act: Callable[[Route, torch.Tensor, str], TwoPhase[torch.Tensor]],
        route: Route,
        rows: torch.Tensor | HostCopy,
        channel: str,
    ) -> Transfer[torch.Tensor]:
        def phases(host: torch.Tensor, copy: HostCopy) -> TwoPhase[torch.Tensor]:
            return copy.answer((yield from act(route, host, channel)))

        return self._queue.submit_two_phase(phases, rows)

    def start_collective[T](
        self, act: Callable[..., T], arguments: tuple[Any, ...]
    ) -> Transfer[tuple[bool, T | None]]:
        """Queue `run_collective` behind the earlier transfers."""
        return self._queue.submit(partial(self.run_collective, act, arguments))

    def run_collective[T](self, act: Callable[..., T], arguments: tuple[Any, ...]) -> tuple[bool, T | None]:
        """Call `act(rail, cluster, clusters, *arguments)` unless the step has failed. Return (succeeded, result)."""
        rail = self._routes.rail
        assert rail is not None, "only gateways communicate over a rail"
        if self._failure.error is not None:
            return False, None
        try:
            return True, act(rail, self._roster.cluster, self._roster.clusters, *arguments)
        except ExchangeError as error:
            self._failure.record(error)
            return False, None
