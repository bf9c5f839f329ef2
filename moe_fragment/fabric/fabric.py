"""The cross-cluster fabric of one rank: routes for tokens and collectives for whole vectors, on top of what clusters
decide together (`Decisions`).

All transfers run in the background in the order they were submitted, over host memory: tokens fly while the caller
computes, and `Transfer.wait()` says how long that was hidden and how long it was not. One thread sends and another one
receives, so that several may be on their way; whatever else goes over the rail waits for them. Intra-cluster work that
belongs to a transfer (lanes) uses groups of its own, never DeepSpeed's. A trunk sync that is to outlast steps has
connections and a thread of its own (the side rail), so that tokens never queue behind it; what is sent `beside` a step
goes there too.

A failed exchange raises nowhere: `failure` says why, later exchanges of the step return no rows or zeros, and
`verdict()` tells every rank of every cluster that the step is to be discarded.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, TypeVar

import torch
import torch.distributed as dist

from moe_fragment.codecs import HostCopy
from moe_fragment.fabric.async_messages import Mailbox
from moe_fragment.fabric.byte_meter import ByteMeter
from moe_fragment.fabric.collectives import all_reduce
from moe_fragment.fabric.commit_vote import Decisions
from moe_fragment.fabric.emulation import LinkEmulator
from moe_fragment.fabric.lanes import Lane
from moe_fragment.fabric.membership import Membership
from moe_fragment.fabric.rails import ExchangeError, Rail
from moe_fragment.fabric.routes import Halves, Route, RouteTable
from moe_fragment.fabric.transfer import Transfer

log = logging.getLogger(__name__)

T = TypeVar("T")


class Fabric(Decisions):
    """Cross-cluster communication of one rank.

    Args:
        cluster: index of this rank's cluster.
        names: of all clusters, in order.
        lane: this rank's lane.
        control: host-memory group of all ranks of this cluster, or None for a cluster of one rank.
        meter: byte counters (counted on gateways).
        join_timeout_s: longest wait for another cluster outside steps.
        emulated: whether links are emulated; goes into the run log.
        near: indices of all clusters, nearest first; default by index.
        gateways: local rank of each rail's gateway, by rail; default the first rank alone.
        stage: of the cluster's pipeline that this rank runs; None without one.
        quorum_timeout_s: longest wait for another cluster that is to come to a meeting.
        min_clusters: how many go on when others are gone; None for all.
    """

    def __init__(
        self,
        *,
        cluster: int,
        names: tuple[str, ...],
        lane: Lane,
        control: dist.ProcessGroup | None,
        meter: ByteMeter,
        join_timeout_s: float = 600.0,
        emulated: bool = False,
        near: tuple[int, ...] = (),
        gateways: tuple[int, ...] = (0,),
        stage: int | None = None,
        quorum_timeout_s: float = 120.0,
        min_clusters: int | None = None,
    ) -> None:
        super().__init__(
            cluster=cluster,
            names=names,
            lane=lane,
            control=control,
            meter=meter,
            join_timeout_s=join_timeout_s,
            quorum_timeout_s=quorum_timeout_s,
            min_clusters=min_clusters,
        )
        self.near = near or tuple(range(len(names)))
        self.gateways = gateways
        self.stage = stage
        self.emulated = emulated
        self._keep: tuple[Any, ...] = ()
        self._routes = RouteTable(
            lane, len(names), on_failure=self._fail, healthy=lambda: self.failure is None
        )
        self._arrivals = ThreadPoolExecutor(max_workers=1, thread_name_prefix="arrivals")
        self._arrived_s = 0.0
        """When the last transfer was through."""
        self._side_thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="side")
        self._step_needs_side = False
        """Whether the transfer that runs on the side rail is a part of the step."""

    def attach(
        self, rail: Rail, member: Membership, keep: tuple[Any, ...] = (), side: Rail | None = None
    ) -> None:
        """Make this rank a gateway; `keep` holds what must live as long, such as the link table."""
        self._rail, self._side, self._member, self._keep = rail, side, member, keep
        self._routes.rail = rail

    # -- tokens ------------------------------------------------------------------------------------------------

    def open_route(
        self,
        rows: torch.Tensor | HostCopy,
        sent_C: list[int],
        channel: str = "dispatch",
        where: str = "",
    ) -> Transfer[tuple[Route, torch.Tensor]]:
        """Start sending `rows` (uint8 [sum(sent_C), b], grouped by destination cluster) as soon as the host has them.

        `where` is what an error names, besides the stage of a pipeline.
        """
        if self.stage is not None:
            where = f"stage {self.stage}, {where}"

        def halves(host: torch.Tensor, copy: HostCopy) -> Halves[tuple[Route, torch.Tensor]]:
            route, arrived = yield from self._routes.open(host, sent_C, channel, where)
            return route, copy.answer(arrived)

        return self._move(halves, rows)

    def forward(self, route: Route, rows: torch.Tensor | HostCopy, channel: str) -> Transfer[torch.Tensor]:
        """Start sending new rows along `route`: uint8 [route.sent, b] in, uint8 [route.arrived, b] out."""
        return self._along(self._routes.forward, route, rows, channel)

    def reverse(self, route: Route, rows: torch.Tensor | HostCopy, channel: str) -> Transfer[torch.Tensor]:
        """Start answering along `route`: uint8 [route.arrived, b] in, uint8 [route.sent, b] out."""
        return self._along(self._routes.reverse, route, rows, channel)

    def _along(
        self,
        act: Callable[[Route, torch.Tensor, str], Halves[torch.Tensor]],
        route: Route,
        rows: torch.Tensor | HostCopy,
        channel: str,
    ) -> Transfer[torch.Tensor]:
        def halves(host: torch.Tensor, copy: HostCopy) -> Halves[torch.Tensor]:
            return copy.answer((yield from act(route, host, channel)))

        return self._move(halves, rows)

    def _move(
        self, act: Callable[[torch.Tensor, HostCopy], Halves[T]], rows: torch.Tensor | HostCopy
    ) -> Transfer[T]:
        copy = rows if isinstance(rows, HostCopy) else HostCopy.of(rows)
        done: Future[tuple[T, float]] = Future()
        self._thread.submit(self._begin, act, copy, done)
        return Transfer(done, self.clock)

    def _begin(
        self,
        act: Callable[[torch.Tensor, HostCopy], Halves[T]],
        copy: HostCopy,
        done: Future[tuple[T, float]],
    ) -> None:
        try:
            host = copy.wait()
            began_s = time.monotonic()
            halves = act(host, copy)
            send = next(halves)
        except BaseException as error:
            done.set_exception(error)
            return
        self._under_way = self._arrivals.submit(self._finish, halves, began_s, done)
        if send is not None:
            send()

    def _finish(self, halves: Halves[T], began_s: float, done: Future[tuple[T, float]]) -> None:
        """Seconds that another transfer took too count there."""
        try:
            next(halves)
        except StopIteration as end:
            began_s, self._arrived_s = max(began_s, self._arrived_s), time.monotonic()
            done.set_result((end.value, self._arrived_s - began_s))
        except BaseException as error:
            done.set_exception(error)

    # -- whole vectors -----------------------------------------------------------------------------------------

    def collective(
        self, act: Callable[..., T], *arguments: Any, side_step: int | None = None
    ) -> Transfer[tuple[bool, T | None]]:
        """Start `act(rail, cluster, clusters, *arguments)`, one of `fabric.collectives`; gateways only.

        Args:
            act: communicates over the rail it is given.
            arguments: what it takes.
            side_step: run it on the side rail, where it may outlast steps, as of this fleet step; after a `begin_step`.

        Returns:
            whether it went well, and its result. A failure on the rail fails the step, one on the side rail nothing.
        """
        if side_step is None:
            return self._submit(self._collective, act, arguments)
        if self._met is not None:  # the others have tried it before that meeting, on links that are closed
            return self._submit(lambda: (False, None))
        transfer = self._submit(self._side_collective, act, arguments, side_step, thread=self._side_thread)
        self._side_is_idle = transfer.is_through
        return transfer

    def beside(self, act: Callable[..., T], *arguments: Any) -> Transfer[tuple[bool, T | None]]:
        """A `collective` that is a part of the step, and stands or falls with it; but on the side rail, where it waits
        for no answer to what has been sent before, and nothing waits for it.
        """
        if self._met is not None:  # see `collective`
            return self._submit(lambda: (False, None))
        sent = self._thread.submit(lambda: None)
        transfer = self._submit(self._beside, act, arguments, thread=self._side_thread, after=sent.result)
        self._side_is_idle = transfer.is_through
        return transfer

    def _beside(self, act: Callable[..., T], arguments: tuple[Any, ...]) -> tuple[bool, T | None]:
        assert self._side is not None, "the fabric was connected without a side rail"
        self._side.begin_step(self._step)
        self._step_needs_side = True
        try:
            if self.failure is None:
                return True, act(self._side, self.cluster, self.clusters, *arguments)
        except ExchangeError as error:
            self._fail(error)
        finally:
            self._step_needs_side = False
        self._side.drop(str(self.failure), lost=True)
        return False, None

    def _fail(self, error: ExchangeError, *, lost: bool = True) -> None:
        super()._fail(error, lost=lost)
        if self._step_needs_side and self._side is not None:  # which would wait as long as for a start
            for peer in self.everybody:
                self._side.hang_up(peer, str(error))

    def over_the_rail(self, act: Callable[[Rail], T]) -> T | None:
        """What `act` makes of this gateway's rail, in the thread that asks; None after a failure of the step."""
        return self._collective(lambda rail, *_: act(rail), ())[1]

    def _collective(self, act: Callable[..., T], arguments: tuple[Any, ...]) -> tuple[bool, T | None]:
        assert self._rail is not None, "only gateways communicate over a rail"
        if self.failure is not None:
            return False, None
        try:
            return True, act(self._rail, self.cluster, self.clusters, *arguments)
        except ExchangeError as error:
            self._fail(error)
            return False, None

    def _side_collective(
        self, act: Callable[..., T], arguments: tuple[Any, ...], step: int
    ) -> tuple[bool, T | None]:
        """Do it on the side rail's thread, so that a transfer begins when the one before it is through."""
        assert self._side is not None, "the fabric was connected without a side rail"
        try:
            self._side.begin_step(step)
            return True, act(self._side, self.cluster, self.clusters, *arguments)
        except ExchangeError as error:
            log.warning("a transfer of step %s on the side rail failed: %s", step, error)
            self._side.drop()
            return False, None

    def mailbox(self, channel: str = "trunk", *, outlasts: bool = False) -> Mailbox:
        """Messages over the side rail's links; gateways only, and instead of transfers there. No thread may use the one
        before any more.

        Args:
            channel: what the meter files them under.
            outlasts: they do not end when the clusters meet.
        """
        assert self._side is not None, "the fabric was connected without a side rail"
        self._side.begin_step(self._step)
        mailbox = Mailbox(self._side.links, meter=self.meter, channel=channel, emulator=self._side.emulator)
        self._mailbox, self._side_is_idle = None if outlasts else mailbox, lambda: False
        return mailbox

    def fleet_sum(self, values: torch.Tensor) -> torch.Tensor:
        """Sum of a small host tensor over all ranks of the fleet, over the first rail; collective over the fleet.

        The result is the same to the bit everywhere. After a failure it is undefined and the step is discarded.
        """
        self.cluster_sum(values)
        if self._rail is not None and self.lane.layout.rail == 0:
            flat = values.reshape(-1)
            self.collective(all_reduce, flat, "control", self.present).wait()
            values = flat.view(values.shape)
        if self.control is not None:
            dist.broadcast(values, src=0, group=self.control)
        return values

    def close(self) -> None:
        """Finish what is under way and leave the fleet."""
        self._thread.shutdown(wait=True)
        self._arrivals.shutdown(wait=True)
        self._side_thread.shutdown(wait=True)
        if self._member is not None:
            self._member.leave()
        for rail in filter(None, (self._rail, self._side)):
            rail.close()
        if self._member is not None:
            self._member.close()
        for held in self._keep:
            if isinstance(held, LinkEmulator):
                held.close()
