"""Messages between two gateways, each in its own time: for asynchronous strategies, and for copies that are kept.

They have links of their own, so that tokens and verdicts never wait behind them. One thread at a time may send to a
cluster, and one receive from it.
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

_PATIENCE_S = 7 * 24 * 3600.0
"""A round may take long; a cluster that is gone is noticed."""


class Mailbox:
    """Sends and receives messages; see the module docstring.

    Args:
        links: by cluster index; nobody else uses them.
        meter: counts the bytes.
        channel: what it files them under; one of `wire.KINDS`.
        emulator: holds messages back, or None for the links as they are.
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

    def send(self, cluster: int, body: torch.Tensor) -> None:
        """Send `body` (uint8 1-D, host memory) and wait until it is taken.

        Raises:
            ExchangeError: the cluster is gone.
        """
        link = self._links[cluster]
        stamp = self._emulator.reserve(cluster, body.numel() + FRAME_BYTES) if self._emulator else 0.0
        link.put(Frame(0, 0, KINDS.index(self._channel), body.numel(), stamp), body)
        try:
            move([link], [], _PATIENCE_S, _any_frame)
        except LinkError as error:
            raise ExchangeError(f"no message to {link.name}: {error}") from None
        self._meter.count(cluster, self._channel, sent=body.numel(), sent_framing=FRAME_BYTES)

    def receive(self, cluster: int) -> torch.Tensor:
        """The next message of a cluster, however long it takes: uint8 1-D.

        Raises:
            ExchangeError: the cluster is gone.
        """
        link = self._links[cluster]
        try:
            ((frame, body),) = move([], [link], _PATIENCE_S, _any_frame).values()
        except (LinkError, ValueError) as error:
            raise ExchangeError(f"no message from {link.name}: {error}") from None
        if self._emulator:
            time.sleep(max(0.0, frame.deliver_at_s - time.monotonic()))
        self._meter.count(cluster, self._channel, received=frame.size, received_framing=FRAME_BYTES)
        return body

    def hang_up(self, cluster: int | None = None, why: str = "") -> None:
        """End the link to a cluster, or all of them, also under threads that wait for it."""
        for peer, link in self._links.items():
            if cluster in (None, peer):
                link.hang_up(why)

    def close(self) -> None:
        """Close all links, when no thread uses them any more."""
        for link in self._links.values():
            link.close()


def _any_frame(_link: Link, _frame: Frame) -> None:
    """Messages come in the order in which they were sent."""
