"""A rail connects one gateway from each cluster and provides an all-to-all of byte buffers between them.

Dispatch, combine and the collectives are all built on this exchange, so byte counting, link emulation, header
validation and error handling live in one place.

Why this cannot deadlock: all gateways of a rail issue the same exchanges in the same order, and each sends its
messages without waiting to receive. Everything that the slowest gateway waits for is therefore already in flight.
Empty messages are allowed. After a failure a gateway closes its links, so its peers fail too and all rendezvous.

Several exchanges can be in flight: one thread posts them and another collects them in order. Neighbors in a
cross-cluster pipeline also send point-to-point messages (`send_to`, `receive_from`) before a step's first exchange.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass

import torch

from moe_fragment.coordination.activity import Activity
from moe_fragment.fabric.byte_meter import ByteMeter
from moe_fragment.fabric.emulation import LinkEmulator
from moe_fragment.fabric.link import Link, LinkError, accept_any_frame, move
from moe_fragment.fabric.wire import FRAME_BYTES, KINDS, Frame, kind_name


class ExchangeError(RuntimeError):
    """Raised when a data transfer between clusters fails. The current training step is then discarded.

    Attributes:
        lost: True if another cluster has already declared the training step failed.
        silent: the name of the cluster whose host stopped responding. Empty if the failure had another cause.
    """

    def __init__(self, message: str, *, lost: bool = False, silent: str = "") -> None:
        super().__init__(message)
        self.lost, self.silent = lost, silent


@dataclass(frozen=True)
class PostedExchange:
    """A handle to an unfinished all-to-all between gateways.

    `Rail.post` returns it after queuing the outgoing messages. Pass it to `Rail.collect` to receive the incoming ones.
    """

    frame: Frame
    """The header that identifies the exchange. Its size field is unused."""
    channel: str
    links: dict[int, Link]
    """The links to all peers when the exchange was queued, by cluster index."""
    sending: tuple[Link, ...]
    timeout_s: float


class Rail:
    """Exchanges byte buffers with one gateway of each other cluster.

    `timeout_s` is the maximum time without progress in an exchange. The first exchange of a step may instead wait
    for `patience_s`, because clusters reach it at different times.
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
        self.links: dict[int, Link] = {}
        """The links to the other clusters' gateways, by cluster index."""
        self._connected = len(names) == 1
        """Whether there is a link to every other cluster in the quorum. True if there is no other cluster."""
        self._staged: dict[int, Link] | None = None
        self._reserved: deque[dict[int, Link]] = deque()
        """The links that `reserve` has assigned to transfers which have not started yet, oldest first."""
        self._switching = threading.Lock()
        self._names = names
        self._meter = meter
        self._timeout_s = timeout_s
        self._patience_s = max(patience_s, timeout_s)
        self._step = 0
        self._sequence = 0

    def stage_links(self, links: Mapping[int, Link]) -> None:
        """Store new connections to the other clusters for use from the next training step.

        They replace the current connections when `begin_step` is called, so a transfer in progress is not interrupted.
        """
        self.close_staged()
        self._staged = {**links}

    def close_staged(self) -> None:
        """Close the connections that `stage_links` has stored, unless they are in use or reserved."""
        links, self._staged = self._staged or {}, None
        for link in links.values():
            link.close()

    def begin_step(self, step: int) -> None:
        """Prepare the rail for a training step.

        Later messages carry `step` and a sequence number that restarts here. If `stage_links` has stored new
        connections, they now replace the current ones.
        """
        self.reserve(step)()

    def reserve(self, step: int) -> Callable[[], None]:
        """Choose the links for a transfer that is queued now, and return its deferred `begin_step`.

        Links that are staged afterwards do not affect the transfer. Call the returned functions in order.
        """
        with self._switching:
            staged, self._staged = self._staged, None
            if staged is not None:
                self._reserved.append(staged)

        def begin() -> None:
            self._step, self._sequence = step, 0
            if staged is not None:
                self.drop()
                with self._switching:
                    self.links, self._connected = self._reserved.popleft(), True

        return begin

    @property
    def is_intact(self) -> bool:
        """Whether the rail is connected and none of its links has been closed by either side."""
        return self._connected and all(link.is_open for link in self.links.values())

    @property
    def emulated_round_trip_s(self) -> float:
        """The emulated round-trip time to the farthest peer, or 0 without link emulation."""
        return self.emulator.slowest_round_trip_s if self.emulator else 0.0

    def hang_up(self, cluster: int, reason: str) -> None:
        """Shut down the links to `cluster`, and wake any thread blocked on them."""
        with self._switching:
            generations = (self.links, *self._reserved, self._staged or {})
        for links in generations:
            if (link := links.get(cluster)) is not None:
                link.hang_up(reason)

    def drop(self, reason: str = "", *, lost: bool = False) -> None:
        """Close the current connections, so that waiting peers fail at once instead of timing out.

        Peers receive `reason` for their error messages. Set `lost` to also tell them that the training step has failed.
        """
        links, self.links, self._connected = self.links, {}, len(self._names) == 1
        for link in links.values():
            link.close(reason, lost=lost)

    def close(self) -> None:
        """Close all connections of this rail, including replacements that are not in use yet."""
        self.close_staged()
        while self._reserved:
            for link in self._reserved.pop().values():
                link.close()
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
        buffers: Mapping[int, torch.Tensor] | None = None,
    ) -> list[torch.Tensor]:
        """Run an all-to-all of byte buffers. Every gateway of the rail must call this, even if it has no data.

        Args:
            kind, channel: the message type from `wire.KINDS`, and the byte meter's traffic category.
            send_C: a contiguous 1-D uint8 CPU tensor per cluster. This cluster's entry is ignored.
            expect_C: the number of bytes expected from each cluster, if known.
            to, source: the clusters to send to and receive from; None means all. Senders and receivers must match.
            buffers: contiguous 1-D uint8 CPU tensors, by cluster, into which links may receive messages that fit.
                They must not overlap what is sent. After a failure, their contents are undefined.

        Returns:
            A 1-D uint8 tensor per cluster, empty for this cluster and for clusters that sent nothing.

        Raises:
            ExchangeError: a peer was lost, timed out, is in a different exchange, or sent an unexpected size.
        """
        posted = self.post(kind, send_C, channel, to=to)
        return self.collect(posted, expect_C, source=source, sending=posted.sending, buffers=buffers)

    def post(
        self, kind: str, send_C: list[torch.Tensor], channel: str, *, to: Collection[int] | None = None
    ) -> PostedExchange:
        """Queue the outgoing messages of an all-to-all between gateways, without sending them yet.

        `send_C` holds one byte buffer per cluster. Pass the returned handle to `send` and `collect` to complete the
        transfer. Raises ExchangeError if the rail is disconnected.
        """
        self._sequence += 1
        sent = {cluster: data for cluster, data in enumerate(send_C) if to is None or cluster in to}
        timeout_s = self._patience_s if self._sequence == 1 else self._timeout_s
        return self._put(kind, self._sequence, sent, channel, timeout_s)

    def _put(
        self, kind: str, number: int, sent: Mapping[int, torch.Tensor], channel: str, timeout_s: float
    ) -> PostedExchange:
        header = Frame(self._step, number, KINDS.index(kind))
        links = dict(self.links)
        if not self._connected:
            raise ExchangeError(
                f"{self._describe(header)} failed: the links to the other clusters are not open"
            )
        sending = {link: cluster for cluster, link in links.items() if cluster in sent}
        for link, cluster in sending.items():
            data = sent[cluster]
            stamp = self.emulator.reserve(cluster, data.numel() + FRAME_BYTES) if self.emulator else 0.0
            link.put(Frame(header.step, header.sequence, header.kind, data.numel(), stamp), data)
            self._meter.count(cluster, channel, sent=data.numel(), sent_framing=FRAME_BYTES)
        return PostedExchange(header, channel, links, tuple(sending), timeout_s)

    def send_to(self, cluster: int, number: int, data: torch.Tensor, channel: str) -> None:
        """Send `data`, a contiguous uint8 CPU tensor, to the gateway of `cluster`.

        `number` identifies the message within the training step. The receiver passes the same number to `receive_from`.
        Call this before the step's first all-to-all, which uses the same connections.

        The call may block for a whole step. Meanwhile, another thread may receive from the same peer.

        Raises:
            ExchangeError: the peer was lost or timed out.
        """
        self.send(self._put("handover", number, {cluster: data}, channel, self._patience_s))

    def receive_from(self, cluster: int, number: int, size_bytes: int, channel: str) -> torch.Tensor:
        """Receive a message that `cluster` sent with `send_to`.

        `number` identifies the message within the training step and must match the sender's number. Raises
        ExchangeError on failure.
        """
        awaited = self._put("handover", number, {}, channel, self._patience_s)
        if cluster not in awaited.links:
            raise ExchangeError(
                f"{self._describe(awaited.frame)} failed: no link to cluster {self._names[cluster]}"
            )
        return self.collect(awaited, [size_bytes] * len(self._names), source=(cluster,))[cluster]

    def send(self, posted: PostedExchange) -> None:
        """Send the messages queued by `post` while another thread receives. Raise ExchangeError if a peer fails."""
        self._move(posted, posted.sending, (), accept_any_frame, may_read=False)

    def collect(
        self,
        posted: PostedExchange,
        expect_C: list[int] | None = None,
        *,
        source: Collection[int] | None = None,
        sending: Collection[Link] = (),
        buffers: Mapping[int, torch.Tensor] | None = None,
    ) -> list[torch.Tensor]:
        """Wait for the incoming messages of an all-to-all that `post` started.

        Returns one byte buffer per cluster. `source` limits which clusters to wait for, and `expect_C` gives the
        expected bytes from each cluster. The links in `sending` transmit their queued data during the wait.
        `buffers` is described in `exchange`.
        """
        header = posted.frame
        receiving = {
            link: cluster for cluster, link in posted.links.items() if source is None or cluster in source
        }

        def validate(link: Link, frame: Frame) -> None:
            if not frame.agrees(header):
                raise ExchangeError(
                    f"the clusters are out of sync: cluster {link.name} is at {self._describe(frame)}, "
                    f"this cluster at {self._describe(header)}. "
                    f"Completed steps: {frame.step} on {link.name}, {header.step} on this cluster"
                )
            if expect_C is not None and frame.size != expect_C[receiving[link]]:
                raise ExchangeError(
                    f"cluster {link.name} sent {frame.size} bytes in {self._describe(header)}, "
                    f"expected {expect_C[receiving[link]]}"
                )

        by_link = {
            link: buffers[cluster] for link, cluster in receiving.items() if buffers and cluster in buffers
        }
        messages = self._move(posted, sending, receiving, validate, buffers=by_link)
        received = [torch.empty(0, dtype=torch.uint8) for _ in self._names]
        deliver_at_s = 0.0
        for link, (frame, data) in messages.items():
            cluster = receiving[link]
            received[cluster] = data
            deliver_at_s = max(deliver_at_s, frame.deliver_at_s)
            self._meter.count(cluster, posted.channel, received=frame.size, received_framing=FRAME_BYTES)
            self._meter.time(cluster, posted.channel, link.took_s(frame))
        if self.emulator:
            self._emulate_delay(deliver_at_s - time.monotonic())
        return received

    def _move(
        self,
        posted: PostedExchange,
        sending: Collection[Link],
        receiving: Collection[Link],
        validate: Callable[[Link, Frame], None],
        *,
        may_read: bool = True,
        buffers: Mapping[Link, torch.Tensor] | None = None,
    ) -> dict[Link, tuple[Frame, torch.Tensor]]:
        try:
            return move(
                sending,
                receiving,
                posted.timeout_s,
                validate,
                may_read=may_read,
                activity=self._activity,
                buffers=buffers,
            )
        except LinkError as error:
            # A failure that a peer reported already names the exchange.
            prefix = "" if error.lost else f"{self._describe(posted.frame)} failed: "
            raise ExchangeError(f"{prefix}{error}", lost=error.lost, silent=error.silent) from None
        except ValueError as error:
            raise ExchangeError(
                f"received an invalid message header in {self._describe(posted.frame)}: {error}"
            ) from None

    def _emulate_delay(self, wait_s: float) -> None:
        """Sleep for an emulated link's delay. The sleep counts as progress, so that waiting peers do not time out."""
        with self._activity.busy(wait_s):
            time.sleep(max(0.0, wait_s))

    @staticmethod
    def _describe(frame: Frame) -> str:
        # Callers name the step. `frame.step` counts completed steps, so during a step it is one less than users see.
        return f"exchange {frame.sequence} ({kind_name(frame.kind)})"
