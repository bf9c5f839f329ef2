"""Point-to-point messages between gateways, for asynchronous sync strategies and expert backups.

These messages use their own connections, so that urgent traffic never queues behind them. Urgent traffic includes
tokens sent to experts and the clusters' votes on whether to apply a step.
"""

from __future__ import annotations

import time
from collections.abc import Mapping

import torch

from moe_fragment.fabric.byte_meter import ByteMeter
from moe_fragment.fabric.emulation import LinkEmulator
from moe_fragment.fabric.link import Link, LinkError, move
from moe_fragment.fabric.rails import ExchangeError
from moe_fragment.fabric.wire import FRAME_BYTES, KINDS, Frame

_TIMEOUT_S = 7 * 24 * 3600.0
"""An effectively unlimited timeout. Sync intervals can be long, and lost clusters are detected by heartbeats."""


class Mailbox:
    """Exchanges ordered point-to-point messages with the gateways of other clusters.

    For each peer, one thread may send while another receives.

    Args:
        links: connections for the exclusive use of this mailbox, by cluster index.
        meter: counts the bytes sent and received.
        channel: the traffic category under which the bytes are counted, one of `wire.KINDS`.
        emulator: delays messages to emulate slow links, if given.
    """

    def __init__(
        self,
        links: Mapping[int, Link],
        *,
        meter: ByteMeter,
        channel: str = "trunk",
        emulator: LinkEmulator | None = None,
    ) -> None:
        self._links = links
        self._meter = meter
        self._channel = channel
        self._emulator = emulator

    @property
    def peers(self) -> tuple[int, ...]:
        """The indices of the clusters to which this mailbox has a link."""
        return tuple(self._links)

    def send(self, cluster: int, body: torch.Tensor) -> None:
        """Send a 1-D uint8 CPU tensor, blocking until it is written. Raise ExchangeError if the cluster is lost."""
        link = self._links[cluster]
        stamp = self._emulator.reserve(cluster, body.numel() + FRAME_BYTES) if self._emulator else 0.0
        link.put(Frame(0, 0, KINDS.index(self._channel), body.numel(), stamp), body)
        try:
            move([link], [], _TIMEOUT_S)
        except LinkError as error:
            raise ExchangeError(f"cannot send a message to cluster {link.name}: {error}") from None
        self._meter.count(cluster, self._channel, sent=body.numel(), sent_framing=FRAME_BYTES)

    def receive(self, cluster: int) -> torch.Tensor:
        """Block until the cluster's next message (1-D uint8) arrives. Raise ExchangeError if the cluster is lost."""
        link = self._links[cluster]
        try:
            ((frame, body),) = move([], [link], _TIMEOUT_S).values()
        except (LinkError, ValueError) as error:
            raise ExchangeError(f"cannot receive a message from cluster {link.name}: {error}") from None
        if self._emulator:
            time.sleep(max(0.0, frame.deliver_at_s - time.monotonic()))
        self._meter.count(cluster, self._channel, received=frame.size, received_framing=FRAME_BYTES)
        return body

    def hang_up(self, cluster: int | None = None, reason: str = "") -> None:
        """Shut down the link to `cluster`, or all links if None, and wake any threads blocked on them."""
        for peer, link in self._links.items():
            if cluster in (None, peer):
                link.hang_up(reason)

    def close(self) -> None:
        """Close all links. No thread may still be using them."""
        for link in self._links.values():
            link.close()
