"""A rail: links between exactly one gateway of each cluster, and one collective over them.

Everything that crosses between clusters is an all-to-all of byte buffers: dispatch and combine as they are, an
all-reduce as reduce-scatter plus all-gather (see `collectives`). One primitive means one place that counts bytes, holds
messages back on emulated links, checks frames and turns errors into a result instead of an exception.

How it does not deadlock: all gateways of a rail issue the same exchanges in the same order, and each sends its messages
without waiting for anybody's, then waits for those of all peers before it ends. So whoever is furthest behind has all
that it waits for on its way. Each exchange is legal with zero bytes for any peer. After a failure a gateway closes its
links; its peers notice, fail too, and everybody meets again.

Several exchanges may be on their way at once: one thread posts them, and another one collects in the same order.
Neighbours in a chain of clusters have messages of their own before them (`hand`, `take`).
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass

import torch

from moe_fragment.coordination.activity import Activity
from moe_fragment.fabric.byte_meter import ByteMeter
from moe_fragment.fabric.emulation import LinkEmulator
from moe_fragment.fabric.link import Link, LinkError, move
from moe_fragment.fabric.wire import FRAME_BYTES, KINDS, Frame, kind_name


class ExchangeError(RuntimeError):
    """A cross-cluster exchange that did not complete; the step it belongs to is discarded.

    Attributes:
        lost: whether another cluster has said so already.
        silent: name of the cluster whose host does not answer, if that is the reason.
    """

    def __init__(self, message: str, *, lost: bool = False, silent: str = "") -> None:
        super().__init__(message)
        self.lost, self.silent = lost, silent


@dataclass(frozen=True)
class Posted:
    """An exchange whose messages are to go out."""

    frame: Frame
    """Without a size."""
    channel: str
    links: dict[int, Link]
    """To all peers."""
    sending: tuple[Link, ...]
    timeout_s: float


class Rail:
    """Exchanges bytes with the gateways of the other clusters.

    Args:
        names: cluster names, for messages.
        meter: counts the bytes.
        timeout_s: the longest silence during an exchange.
        patience_s: longest wait for the first exchange of a step, to which clusters come when they are ready.
        emulator: holds messages back, or None for the links as they are.
        activity: the gateway's progress reports.
    """

    def __init__(
        self,
        *,
        names: tuple[str, ...],
        meter: ByteMeter,
        timeout_s: float,
        patience_s: float = 0.0,
        emulator: LinkEmulator | None = None,
        activity: Activity | None = None,
    ) -> None:
        self._activity = activity or Activity()
        self.emulator = emulator
        """Holds messages back, or None."""
        self.links: dict[int, Link] = {}
        """To the gateways of the other clusters, by index."""
        self._connected = len(names) == 1
        """Whether `links` leads to all who are present; there may be nobody else."""
        self._newer: dict[int, Link] | None = None
        self._names = names
        self._meter = meter
        self._timeout_s = timeout_s
        self._patience_s = max(patience_s, timeout_s)
        self._step = 0
        self._sequence = 0

    def offer(self, links: Mapping[int, Link]) -> None:
        """Links of a new meeting, for `begin_step`; a transfer under way keeps those that it has."""
        self._withdraw()
        self._newer = {**links}

    def _withdraw(self) -> None:
        links, self._newer = self._newer or {}, None
        for link in links.values():
            link.close()

    def begin_step(self, step: int) -> None:
        """Number the exchanges that follow as those of fleet step `step`."""
        self._step, self._sequence = step, 0
        if self._newer is not None:
            self.drop()
            self.links, self._newer, self._connected = self._newer, None, True

    @property
    def is_whole(self) -> bool:
        """Whether no link has been closed on either side."""
        return self._connected and all(link.is_open for link in self.links.values())

    @property
    def emulated_round_trip_s(self) -> float:
        """Round trip to the peer that is farthest on the emulated links; 0 without emulation."""
        return self.emulator.slowest_round_trip_s if self.emulator else 0.0

    def hang_up(self, cluster: int, why: str) -> None:
        """End the links to a cluster, also under a thread that waits for it."""
        for links in (self.links, self._newer or {}):
            if (link := links.get(cluster)) is not None:
                link.hang_up(why)

    def drop(self, why: str = "", *, lost: bool = False) -> None:
        """Close the links, so that peers notice at once, and hear why; see `Link.close`."""
        links, self.links, self._connected = self.links, {}, len(self._names) == 1
        for link in links.values():
            link.close(why, lost=lost)

    def close(self) -> None:
        """Close those that nobody has used yet too."""
        self._withdraw()
        self.drop()

    def exchange(
        self,
        kind: str,
        send_C: list[torch.Tensor],
        channel: str,
        expect_C: list[int] | None = None,
        *,
        to: Collection[int] | None = None,
        source: Collection[int] | None = None,
    ) -> list[torch.Tensor]:
        """Send one byte buffer to every cluster and receive one from each; or to and from some of them.

        Every gateway of the rail calls it, also one that has nobody to talk to this time.

        Args:
            kind: one of `wire.KINDS`.
            send_C: uint8 [n] per cluster index (the own entry is ignored), contiguous, in host memory.
            channel: what the meter files it under.
            expect_C: bytes that must come from each cluster, where this side knows them.
            to, source: indices of the clusters to send to and to receive from; None for all. Whom one side names
                in `to` must name it in `source`.

        Returns:
            uint8 [n] per cluster index; empty for the own cluster and for clusters not on the rail.

        Raises:
            ExchangeError: a peer is gone, too late, or out of step, or it sent another size than expected.
        """
        posted = self.post(kind, send_C, channel, to=to)
        return self.collect(posted, expect_C, source=source, sending=posted.sending)

    def post(
        self, kind: str, send_C: list[torch.Tensor], channel: str, *, to: Collection[int] | None = None
    ) -> Posted:
        """The first half of an exchange, see there: put its messages on the links, for `send` or `collect`.

        Raises:
            ExchangeError: there are no links.
        """
        self._sequence += 1
        sent = {cluster: data for cluster, data in enumerate(send_C) if to is None or cluster in to}
        timeout_s = self._patience_s if self._sequence == 1 else self._timeout_s
        return self._put(kind, self._sequence, sent, channel, timeout_s)

    def _put(
        self, kind: str, number: int, sent: Mapping[int, torch.Tensor], channel: str, timeout_s: float
    ) -> Posted:
        mine = Frame(self._step, number, KINDS.index(kind))
        links = dict(self.links)
        if not self._connected:
            raise ExchangeError(f"{self._place(mine)} failed: the rail is not connected")
        sending = {link: cluster for cluster, link in links.items() if cluster in sent}
        for link, cluster in sending.items():
            data = sent[cluster]
            stamp = self.emulator.reserve(cluster, data.numel() + FRAME_BYTES) if self.emulator else 0.0
            link.put(Frame(mine.step, mine.sequence, mine.kind, data.numel(), stamp), data)
            self._meter.count(cluster, channel, sent=data.numel(), sent_framing=FRAME_BYTES)
        return Posted(mine, channel, links, tuple(sending), timeout_s)

    def hand(self, cluster: int, number: int, data: torch.Tensor, channel: str) -> None:
        """Send one cluster a message that the others know nothing of, before the step's first exchange.

        One thread at a time hands something to a cluster, and one takes from it. Either may wait as long as a step.

        Args:
            cluster: its index.
            number: of the message among those to it in this step.
            data: uint8 [n], contiguous, in host memory.
            channel: what the meter files it under.

        Raises:
            ExchangeError: see `send`.
        """
        self.send(self._put("handover", number, {cluster: data}, channel, self._patience_s))

    def take(self, cluster: int, number: int, size_bytes: int, channel: str) -> torch.Tensor:
        """What a cluster hands to this one; see there.

        Raises:
            ExchangeError: see `exchange`.
        """
        awaited = self._put("handover", number, {}, channel, self._patience_s)
        if cluster not in awaited.links:
            raise ExchangeError(
                f"{self._place(awaited.frame)} failed: no link to cluster {self._names[cluster]}"
            )
        return self.collect(awaited, [size_bytes] * len(self._names), source=(cluster,))[cluster]

    def send(self, posted: Posted) -> None:
        """Send what was put on the links, while another thread collects.

        Raises:
            ExchangeError: a peer is gone, or takes nothing.
        """
        self._move(posted, posted.sending, (), _any_frame, hears=False)

    def collect(
        self,
        posted: Posted,
        expect_C: list[int] | None = None,
        *,
        source: Collection[int] | None = None,
        sending: Collection[Link] = (),
    ) -> list[torch.Tensor]:
        """The second half of an exchange, see there; `sending` are links on which its messages still have to go out."""
        mine = posted.frame
        receiving = {
            link: cluster for cluster, link in posted.links.items() if source is None or cluster in source
        }

        def admit(link: Link, frame: Frame) -> None:
            if not frame.agrees(mine):
                raise ExchangeError(
                    f"cluster {link.name} is at {self._place(frame)}, this cluster at {self._place(mine)}"
                )
            if expect_C is not None and frame.size != expect_C[receiving[link]]:
                raise ExchangeError(
                    f"cluster {link.name} sent {frame.size} bytes in {self._place(mine)}, "
                    f"expected {expect_C[receiving[link]]}"
                )

        heard = self._move(posted, sending, receiving, admit)
        received = [torch.empty(0, dtype=torch.uint8) for _ in self._names]
        deliver_at_s = 0.0
        for link, (frame, data) in heard.items():
            cluster = receiving[link]
            received[cluster] = data
            deliver_at_s = max(deliver_at_s, frame.deliver_at_s)
            self._meter.count(cluster, posted.channel, received=frame.size, received_framing=FRAME_BYTES)
            self._meter.time(cluster, posted.channel, link.took_s(frame))
        if self.emulator:
            self._hold(deliver_at_s - time.monotonic())
        return received

    def _move(
        self,
        posted: Posted,
        sending: Collection[Link],
        receiving: Collection[Link],
        admit: Callable[[Link, Frame], None],
        *,
        hears: bool = True,
    ) -> dict[Link, tuple[Frame, torch.Tensor]]:
        try:
            return move(sending, receiving, posted.timeout_s, admit, hears=hears, activity=self._activity)
        except LinkError as error:
            place = "" if error.lost else f"{self._place(posted.frame)} failed: "  # who said so has named it
            raise ExchangeError(f"{place}{error}", lost=error.lost, silent=error.silent) from None
        except ValueError as error:
            raise ExchangeError(f"something else came in {self._place(posted.frame)}: {error}") from None

    def _hold(self, wait_s: float) -> None:
        """Wait for an emulated link, on which bytes would be flowing."""
        with self._activity.busy(wait_s):
            time.sleep(max(0.0, wait_s))

    @staticmethod
    def _place(frame: Frame) -> str:
        return f"exchange {frame.sequence} ({kind_name(frame.kind)}) of step {frame.step}"


def _any_frame(_link: Link, _frame: Frame) -> None:
    """Nothing is received."""
