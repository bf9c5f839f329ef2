"""What clusters do together, and what they decide about it: `with fabric.meeting(step) as meeting`.

As long as nothing happens that takes no message but a verdict over the rails, in which every cluster says how it went
and hears how it went elsewhere. So all of them keep the result, or none. What else each has to tell goes with it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from types import TracebackType

import torch

from moe_fragment.coordination import FleetError
from moe_fragment.fabric.rails import ExchangeError
from moe_fragment.fabric.rendezvous import Meetings
from moe_fragment.fabric.vote_result import FAILED, OK, Verdict

_AWAITED = 4
"""Added to an outcome on the wire: a newcomer waits for the clusters to meet."""
_STOPS = 8
"""Added to an outcome on the wire: the fleet has been told to stop."""
_LEAVES = 16
"""Added to an outcome on the wire: this cluster has been told to leave, and the others go on without it."""
_ADOPTS = 32
"""Added to an outcome on the wire: this cluster could give the others the experts of one that is lost for good."""
_CHECKPOINT = 64
"""Added to an outcome on the wire: this cluster votes for a checkpoint."""
_ABSENT = 3
"""Stands for the outcome of a cluster that takes no part."""


class Decisions(Meetings):
    """One rank's part in them; see `Meetings` for the arguments."""

    can_adopt: Callable[[], bool] = staticmethod(lambda: False)
    """Whether this cluster has experts to give away for good; asked on its first rank."""
    adopts = False
    """Whether any has; the same on all ranks of those present."""
    wants_checkpoint = False
    """This cluster's vote for a checkpoint; the same on all its ranks."""
    checkpoint_agreed = False
    """Whether all clusters present voted for a checkpoint in the last verdict."""
    pace: float | None = None
    """A number that this cluster tells the others with every verdict, the same on all its ranks; None for none."""
    is_sent_away: Callable[[], bool] = staticmethod(lambda: False)
    """Whether this cluster has been told to leave; asked on its first rank."""
    _leaves = False
    """The same, as all ranks of the cluster know it."""
    _stops = False
    """Whether the fleet has been told to stop; the same on all ranks of those present."""

    def meeting(self, step: int, *, apart: bool = False) -> Together:
        """Do something with the other clusters, as long as the `with` block takes; collective over those present.

        Args:
            step: number for the exchanges.
            apart: clusters may be at different steps, and go their own ways from here on; see `begin_apart`.

        Raises:
            FleetError: see `begin_step`; where the block begins.
        """
        return Together(self, step, apart=apart)

    def alone(self) -> Together:
        """The same without the others, where clusters do not depend on each other; collective over the cluster."""
        return Alone(self, self._step, apart=False)

    def verdict(self, outcome: int, values: list[float]) -> Verdict:
        """Tell everybody how the step went here, and learn how it went elsewhere; collective over the fleet.

        Every rail carries the vector, so that each gateway proves that its rail still works. When that breaks off, some
        may have heard all and others not. Then all meet, and what anybody has heard holds. Who has heard it went on,
        and failed in what came next. The others fail there too, without a message, so that all do the same in the same
        order; only then does the meeting count for them.

        Args:
            outcome: of this rank; the worst of the cluster is sent.
            values: this cluster's numbers (the same on all its ranks), exchanged bit for bit.
        """
        self.checkpoint_agreed = False
        if self._given_up:
            self._given_up, self.adopts = self._given_up - 1, False
            return Verdict(FAILED, [[0.0] * len(values)] * self.clusters, self.everybody)
        mine = self.cluster_min(outcome if self.failure is None else FAILED)
        meeting = self._meeting
        rows, early = self._vote(mine, values)
        while early:  # the others were still at the verdict before
            meeting = self._meeting
            self.failure = None
            self._begin_exchanges()
            rows, early = self._vote(mine, values)
        if rows is None:
            rows = [[float(FAILED), *[0.0] * len(values)]] * self.clusters
        else:
            self._decided = {"verdict": [self._meeting, self._verdicts], "rows": rows}
            if self.pace is not None:
                self.paces = tuple(row[-1] for row in rows)
                rows = [row[:-1] for row in rows]
        outcomes = [int(row[0]) % _AWAITED for row in rows]
        worst = min(outcomes)
        leaving = [cluster for cluster, row in enumerate(rows) if int(row[0]) & _LEAVES]
        self._leaves = self._leaves or self.cluster in leaving
        if meeting == self._meeting:  # else the others have come to that meeting for what they had heard here
            # Who meets before the next step does not lose it when somebody has left.
            self._scattered = self._scattered or worst == FAILED or bool(leaving)
            self._awaited = self._awaited or any(int(row[0]) & _AWAITED for row in rows)
        self._stops = self._stops or any(int(row[0]) & _STOPS for row in rows)
        self.adopts = any(int(row[0]) & _ADOPTS for row in rows)
        present = tuple(cluster for cluster, outcome in enumerate(outcomes) if outcome != _ABSENT)
        self.checkpoint_agreed = all(int(rows[cluster][0]) & _CHECKPOINT for cluster in present)
        return Verdict(worst, [row[1:] for row in rows], present)

    def _vote(self, mine: int, values: list[float]) -> tuple[list[list[float]] | None, bool]:
        """What every cluster says, None if nobody knows; and whether to ask again, because one could not answer yet."""
        self._verdicts += 1
        rows = self._submit(self._exchange_verdict, mine, values).wait()
        if self.cluster_min(int(rows is not None)):
            return self.share(rows), False
        self._scattered = True
        found = self.cluster_gather((rows if self.is_gateway else None, self._lost))
        rows = next((heard for heard, _ in found if heard is not None), None)
        if rows is not None or any(lost for _, lost in found):
            return rows, False
        own = [self._meeting, self._verdicts]
        try:
            # Only the first can be asked again: the others come to a later one by way of what has failed.
            reports = self._meet({"step": self._step, "undecided": self._verdicts == self._begun_at + 1})
        except FleetError:
            return None, False  # the next step meets with the same
        since = [said for said in reports.values() if said["verdict"][0] == own[0]]
        last = max(said["verdict"][1] for said in since)
        is_late = any("undecided" in said for said in since if said["verdict"][1] < last)
        again = is_late and all(said.get("undecided") for said in since if said["verdict"][1] == last)
        self._given_up = max(0, last - again - own[1])
        for said in reports.values():
            if said["decided"] is not None and said["decided"]["verdict"] == own:
                return said["decided"]["rows"], False
        return None, again and own[1] == last

    def _exchange_verdict(self, outcome: int, values: list[float]) -> list[list[float]] | None:
        said = outcome + _CHECKPOINT * self.wants_checkpoint
        if self._member is not None:
            goes = self.is_sent_away()
            enough = len(self.present) > (self._min_clusters or self.clusters)
            said += _AWAITED * self._member.is_awaited
            said += _STOPS * (self._member.stops or (goes and not enough)) + _LEAVES * (goes and enough)
            said += _ADOPTS * self.can_adopt()
        more = [] if self.pace is None else [self.pace]
        row = torch.tensor([float(said), *values, *more], dtype=torch.float64)
        if self._rail is None:
            return [row.tolist()] * self.clusters
        if self.failure is not None:
            return None
        data = row.view(torch.uint8)
        try:
            heard = self._rail.exchange(
                "verdict", [data] * self.clusters, "control", [data.numel()] * self.clusters
            )
        except ExchangeError as error:
            self._fail(error, lost=error.lost or outcome == FAILED)
            return None
        heard[self.cluster] = data
        return [
            part.clone().view(torch.float64).tolist()
            if part.numel()
            else [float(_ABSENT), *[0.0] * (row.numel() - 1)]
            for part in heard
        ]

    def cause(self) -> str | None:
        """What failed since `begin_step` on the first rank of this cluster where something did; collective over it."""
        found = self.cluster_gather(str(self.failure) if self.failure is not None else None)
        return next(filter(None, found), None)

    def is_to_stop(self, *, alone: bool) -> bool:
        """Whether the fleet has been told to save and end.

        Args:
            alone: ask this cluster only, which is then collective over it; else it is what the last verdict said.
        """
        if alone and self.cluster_min(int(self._member is None or not self._member.stops)) == 0:
            self._stops = True
        return self._stops

    def is_to_leave(self, *, alone: bool) -> bool:
        """Whether this cluster has been told to save and leave the others; see `is_to_stop`."""
        if alone and self.cluster_min(int(not self.is_sent_away())) == 0:
            self._leaves = True
        return self._leaves

    def commit(self, ok: bool) -> bool:
        """`meet_anew` unless all is well, as all ranks of the cluster have decided; whether it is."""
        if not ok:
            self.meet_anew()
        return ok

    def meet_anew(self) -> None:
        """Something is wrong here: have all clusters meet before they exchange anything again."""
        self._scattered = True


class Together:
    """Clusters that do something together, while a `with` block lasts. Made by `Fabric.meeting`.

    An error that leaves the block ends it for the others too, which do not wait for this cluster any more.
    """

    def __init__(self, fabric: Decisions, step: int, *, apart: bool) -> None:
        self._fabric, self._step, self._apart = fabric, step, apart

    def __enter__(self) -> Together:
        if self._apart:
            self._fabric.begin_apart(self._step)
        else:
            self._fabric.begin_step(self._step)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is None:
            return
        self._fabric.meet_anew()
        if not isinstance(error, FleetError):  # which all of them have
            self._fabric.lose(self._fabric.cluster, f"{type(error).__name__}: {error}")

    @property
    def present(self) -> tuple[int, ...]:
        """Indices of the clusters that take part, ascending."""
        return self._fabric.present

    def decide(self, outcome: int = OK, values: Sequence[float] = ()) -> Verdict:
        """Tell everybody how it went here, and learn how it went elsewhere; see `Fabric.verdict`. It may be asked again
        for what follows from the first answer.
        """
        return self._fabric.verdict(outcome, [*values])


class Alone(Together):
    """A cluster by itself. Made by `Fabric.alone`."""

    def __enter__(self) -> Together:
        return self

    @property
    def present(self) -> tuple[int, ...]:
        """This cluster's index."""
        return (self._fabric.cluster,)

    def decide(self, outcome: int = OK, values: Sequence[float] = ()) -> Verdict:
        """The worst outcome of its ranks, and its own numbers."""
        rows = [[0.0] * len(values)] * self._fabric.clusters
        rows[self._fabric.cluster] = [*values]
        return Verdict(self._fabric.cluster_min(outcome), rows, self.present)
