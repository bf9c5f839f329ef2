"""Who is present. Clusters meet at the coordinator at the beginning, when one of them is lost or wants to come, and
after a step that has failed; they get new links there.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from typing import Any, TypeVar

import torch.distributed as dist

from moe_fragment.coordination import FleetError, Meeting
from moe_fragment.fabric.async_messages import Mailbox
from moe_fragment.fabric.byte_meter import ByteMeter
from moe_fragment.fabric.intra_cluster import Inside
from moe_fragment.fabric.lanes import Lane
from moe_fragment.fabric.listener import MissedError
from moe_fragment.fabric.membership import COPIES, MAIN, SIDE, Membership, partners
from moe_fragment.fabric.rails import ExchangeError, Rail
from moe_fragment.fabric.transfer import Transfer

log = logging.getLogger(__name__)

_ROUND_S = 7 * 24 * 3600.0
"""How long a newcomer waits for the others to meet, which some strategies do seldom."""
T = TypeVar("T")


class Meetings(Inside):
    """One rank's part in them.

    Args:
        cluster: index of this rank's cluster.
        names: of all clusters, in order.
        lane: this rank's lane.
        control: see `Inside`.
        meter: byte counters (counted on gateways).
        join_timeout_s: longest wait for another cluster outside steps.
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
        join_timeout_s: float,
        quorum_timeout_s: float,
        min_clusters: int | None,
    ) -> None:
        super().__init__(control)
        self.cluster = cluster
        self.names = names
        self.lane = lane
        self.meter = meter
        self._join_timeout_s, self._quorum_timeout_s = join_timeout_s, quorum_timeout_s
        self._min_clusters = min_clusters
        self.failure: ExchangeError | None = None
        self._rail: Rail | None = None
        self._side: Rail | None = None
        self._side_is_idle: Callable[[], bool] = lambda: True
        self.exchange_copies: Callable[[Mailbox, Sequence[int]], None] | None = None
        """Told of new links to the clusters that this one exchanges copies with, and of their indices (`partners`)."""
        self._member: Membership | None = None
        self.present: tuple[int, ...] = self.everybody
        """Indices of the clusters that take part in exchanges, ascending. It changes when they meet."""
        self.arriving: tuple[int, ...] = ()
        """Those of them that serve experts but read no data yet, as they do not have the whole trunk."""
        self.gone: dict[str, str] = {}
        """Who took part before the last meeting and does not any more, and why."""
        self.comes_late = False
        """Whether the fleet had begun to train when this cluster came; the same on all its ranks."""
        self.adopted: tuple[str, ...] = ()
        """Clusters whose experts others have taken over."""
        self.paces: tuple[float, ...] = ()
        """What each has told with the last verdict that anybody has heard; none after somebody has come."""
        self._awaited = False
        """Whether a newcomer waits; the same on all ranks of those present."""
        self._scattered = True
        """Whether the clusters have to meet before they exchange anything; the same on all ranks of the cluster."""
        self._step = 0
        self._meeting = self._verdicts = 0
        """Number of the last meeting, and of the last verdict since."""
        self._mailbox: Mailbox | None = None
        self._apart = -1
        """Number of the meeting from which clusters went their own ways, with mail between them."""
        self._lost = False
        """Whether the step under way is lost for all."""
        self._gives_up = False
        """Whether links could not be made after the last meeting."""
        self._missed: list[str] = []
        """Clusters that could not be reached since the last meeting."""
        self._decided: dict[str, Any] | None = None
        """The last verdict that was heard here, for a cluster that has not heard it."""
        self._begun_at = 0
        """`_verdicts` when the step, or whatever else it is, began."""
        self._met: tuple[tuple[int, ...], dict[str, str]] | None = None
        """`present` and `gone` of a meeting that does not count here yet: others came to it from further on."""
        self._given_up = 0
        """How many verdicts they have given up on their way, which this cluster has still to come to."""
        self._thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="fabric")
        self._under_way: Future[None] | None = None
        """The last transfer whose second half has been given to another thread; known to `_thread`."""
        self._failing = threading.Lock()

    @property
    def clusters(self) -> int:
        """Number of clusters in the fleet."""
        return len(self.names)

    @property
    def everybody(self) -> tuple[int, ...]:
        """Indices of all clusters."""
        return tuple(range(self.clusters))

    @property
    def reading(self) -> tuple[int, ...]:
        """Indices of the clusters present that have the whole trunk, and read data."""
        return tuple(cluster for cluster in self.present if cluster not in self.arriving)

    def here(self, clusters: Sequence[int]) -> tuple[int, ...]:
        """Those of them that are present."""
        return tuple(cluster for cluster in clusters if cluster in self.present)

    @property
    def is_gateway(self) -> bool:
        """Whether this rank is on a rail itself."""
        return self._rail is not None

    def resume_at(self, step: int) -> None:
        """Has no effect: exchanges say of which step they are."""

    def begin_step(self, step: int) -> None:
        """Begin fleet step `step` with the other clusters; collective over those present.

        That takes no message, unless the last step failed: then all who are left meet at the coordinator, and get new
        links.

        Raises:
            FleetError: too few clusters are left, or the fleet is at another step.
        """
        self._step = step
        if self._given_up:
            return
        self.failure, self._lost = None, False
        if self._scattered:
            self._meet({"step": step})
        self._begin_exchanges()

    def _begin_exchanges(self) -> None:
        self._catch_up()
        self._begun_at = self._verdicts
        if self._rail is not None:
            self._rail.begin_step(self._step)

    def _catch_up(self) -> None:
        """From here on the last meeting counts."""
        self._given_up = 0
        if self._met is not None:
            (self.present, self.gone), self._met = self._met, None

    def meet(self, step: int, *, apart: bool = False) -> tuple[int, tuple[int, ...]]:
        """Let in the clusters that wait for it, before fleet step `step`; collective over those present.

        Args:
            step: that this cluster is at.
            apart: others may be at other steps, and no verdict says that one is gone or waits. `begin_apart` follows
                if they have met (`has_met`).

        Returns:
            the step that newcomers begin at, and their indices; they have no state yet.

        Raises:
            FleetError: see `begin_step`.
        """
        if self._given_up:
            return step, ()
        self._catch_up()
        if apart and not self.has_met and self.cluster_min(int(self._is_undisturbed())) == 0:
            self._scattered = True
        if not (self._scattered or self._awaited) or self.clusters == 1:
            return step, ()
        self.failure, self._lost, self._step = None, False, step
        self._awaited = False
        reports = self._meet({"step": step, **({"apart": True} if apart else {})}, welcomes=True)
        if newcomers := self._newcomers(reports):
            self.paces = ()
        return _step_of(reports), newcomers

    def _is_undisturbed(self) -> bool:
        """Whether all are there as far as this gateway knows, and nobody waits for them to meet."""
        if self._rail is None or self._member is None:
            return True
        return self._rail.is_whole and not self._member.is_awaited

    @property
    def has_met(self) -> bool:
        """Whether the clusters have met since they last began to go their own ways (`begin_apart`)."""
        return self._meeting != self._apart

    @property
    def must_meet(self) -> bool:
        """Whether clusters that went their own ways have to `begin_apart` again before they exchange anything."""
        return self._scattered or self.has_met

    def begin_apart(self, step: int) -> None:
        """Begin to go their own ways, together: meet the other clusters, whatever steps they are at, unless that has
        just happened. Collective over those present.

        Raises:
            FleetError: too few clusters are left.
        """
        self.failure, self._lost, self._step = None, False, 0
        if self._scattered or not self.has_met:
            self._meet({"step": step, "apart": True})
        self._apart = self._meeting
        self._begin_exchanges()

    def join(self) -> tuple[int, tuple[int, ...]]:
        """Wait until a fleet that trains lets this cluster in; collective over the cluster.

        Returns:
            the step that it is at, and indices of all clusters that come now, this one among them.

        Raises:
            FleetError: it does not.
        """
        reports = self._meet({"joins": True})
        return _step_of(reports), self._newcomers(reports)

    def _newcomers(self, reports: Mapping[int, dict[str, Any]]) -> tuple[int, ...]:
        return tuple(cluster for cluster, report in reports.items() if "joins" in report)

    def _meet(self, report: dict[str, Any], *, welcomes: bool = False) -> dict[int, dict[str, Any]]:
        """Come together with the other clusters, which do so as soon as they notice that something is wrong.

        Args:
            report: `step` that this cluster is at, and `undecided` if it has not heard a verdict (true if it can ask
                again), or `apart` if others may be at other steps; or `joins`.
            welcomes: newcomers may be let in.

        Returns:
            the reports of all, by cluster; `verdict` is the last that one has come to, `decided` the last that it has
            heard.

        Raises:
            FleetError: too few are there, or they are at different steps.
        """
        with self.clock.waiting():
            return self._come_together(report, welcomes)

    def _come_together(self, report: dict[str, Any], welcomes: bool) -> dict[int, dict[str, Any]]:
        if self._rail is not None:
            self._rail.close()  # whoever waits for this cluster comes too
        if self._side is not None and "undecided" in report and self._side_is_idle():
            self._side.close()  # who has heard the verdict may have begun a transfer there
        if self._mailbox is not None:
            self._mailbox.hang_up()
        found: list[Meeting] = []
        ranks = self.cluster_gather((self._missed, self._gives_up))
        self._missed = sorted({name for missed, _ in ranks for name in missed})
        self._gives_up = any(gives_up for _, gives_up in ranks)
        told = {**report, "verdict": [self._meeting, self._verdicts], "decided": self._decided}
        self.everyone(self._visit, told, welcomes, found)
        meeting = self.share(found[0] if found else None)
        if meeting is None:  # a fabric without others
            self._scattered = False
            return {}
        reports = {self.names.index(name): said for name, said in meeting.heard.items()}
        reports = dict(sorted(reports.items()))
        steps = {
            cluster: said["step"]
            for cluster, said in reports.items()
            if said.keys().isdisjoint(("undecided", "apart", "joins"))
        }
        if len(set(steps.values())) > 1:
            places = " and ".join(f"{self.names[cluster]} at step {step}" for cluster, step in steps.items())
            raise FleetError(f"the clusters are not at the same step: {places}")
        self._meeting, self._verdicts, self._scattered = meeting.number, 0, False
        self._met, self._missed, self._gives_up = (tuple(reports), dict(meeting.gone)), [], False
        if "undecided" not in report:
            self._catch_up()
        if self._member is not None:
            try:
                links = self._member.connect(meeting)
                for rail, place in ((self._rail, MAIN), (self._side, SIDE)):
                    if rail is not None:
                        rail.offer(links[place])
                if COPIES in links:
                    assert self.exchange_copies is not None
                    mailbox = Mailbox(links[COPIES], meter=self.meter, channel="heal")
                    self.exchange_copies(mailbox, partners(self.cluster, tuple(reports)))
            except MissedError as error:  # the step fails like any other
                self._missed, self._gives_up = [self.names[cluster] for cluster in error.peers], True
                self._fail(ExchangeError(f"the clusters met, but {error}"))
        return reports

    def _visit(self, report: dict[str, Any], welcomes: bool, found: list[Meeting]) -> None:
        if self._member is None or self.lane.layout.rail:
            return
        joins = "joins" in report
        timeout_s = _ROUND_S if joins else self._quorum_timeout_s
        least = self._min_clusters or self.clusters
        found.append(
            self._member.meet(
                report,
                timeout_s,
                joins=joins,
                welcomes=welcomes,
                least=least,
                misses=self._missed,
                gives_up=self._gives_up,
            )
        )
        assert self._rail is not None
        time.sleep(self._rail.emulated_round_trip_s)

    @property
    def is_given_up(self) -> bool:
        """Whether the other clusters have gone on without this one; known to gateways."""
        return self._member is not None and self._member.is_given_up

    def gather(self, key: str, value: Any, *, kept: bool = False, among: Sequence[str] = ()) -> list[Any]:
        """One JSON-able value per cluster present, in order, through the coordinator; collective over them.

        Args:
            key: a name that is used once.
            value: of this cluster, as its first rank has it.
            kept: a cluster that comes later gets the values of the beginning, its own of then included.
            among: the clusters to wait for; default those present.

        Raises:
            FleetError: a cluster did not answer within the join time-out.
        """
        heard: list[Any] = []
        self.everyone(self._gather, key, value, kept, among, heard)
        return self.share(heard)

    def _gather(self, key: str, value: Any, kept: bool, among: Sequence[str], heard: list[Any]) -> None:
        if self._member is None or self.lane.layout.rail:
            return
        among = among or [self.names[cluster] for cluster in self.present]
        found = self._member.hear(
            key if kept else f"{key} after meeting {self._meeting}",
            value,
            self._join_timeout_s,
            among=among,
            kept=kept,
            lacks=f"did not say its {key}",
            setting="fabric.join_timeout",
        )
        heard += [found[name] for name in among if name in found]

    def lose(self, cluster: int, why: str) -> None:
        """End all waits for a cluster that is gone; for all of them if this one has been given up. Any thread may."""
        for rail in filter(None, (self._rail, self._side)):
            for peer in self.everybody if cluster == self.cluster else (cluster,):
                rail.hang_up(peer, why)

    def _fail(self, error: ExchangeError, *, lost: bool = True) -> None:
        """Close the rail; `lost` unless this cluster may have been heard to say that all is well."""
        with self._failing:
            if self.failure is not None:  # of an exchange that went on beside this one
                return
            # The traceback's frames would keep the failed transfers, and with them the connections, alive.
            self.failure, self._lost = error.with_traceback(None), lost
        if error.silent:
            self._missed = [error.silent]
        error.__cause__ = error.__context__ = None
        log.warning("%s", error)
        if self._rail is not None:
            self._rail.drop(str(error), lost=lost)

    def _submit(
        self,
        act: Callable[..., T],
        *arguments: Any,
        thread: ThreadPoolExecutor | None = None,
        after: Callable[[], object] = lambda: None,
    ) -> Transfer[T]:
        """Start `act` on a thread; what `after` waits for is no part of its time. The rail is then its own."""

        def timed() -> tuple[T, float]:
            after()
            if thread is None and self._under_way is not None:
                wait([self._under_way])
            started = time.monotonic()
            result = act(*arguments)
            return result, time.monotonic() - started

        return Transfer((thread or self._thread).submit(timed), self.clock)

    def leave(self) -> None:
        """Say goodbye at once, whatever is under way, so that nobody waits for this cluster; `close` follows."""
        self.lose(self.cluster, "this cluster has left")
        if self._member is not None:
            self._member.leave()


def _step_of(reports: Mapping[int, dict[str, Any]]) -> int:
    """That of a meeting; where clusters are at steps of their own, of the one furthest behind."""
    return min(said["step"] for said in reports.values() if "joins" not in said)
