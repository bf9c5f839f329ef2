"""Streams a checkpoint from one cluster to another over all rails, while the rest of the fleet waits.

Each gateway of the donor reads, verifies and sends an equal share. Its peer on the same rail writes that share.

Why this neither deadlocks nor times out, however large the checkpoint is:

1. A transfer runs in rounds with a fixed number of messages per rail, so all clusters count the same rounds.
2. A cluster's ranks synchronize after each round. A rank without a rail therefore waits for one round at most.
3. A gateway that is reading or writing reports progress to the waiting clusters.
4. After an error on any rail, a cluster closes all its rails. Peers that are a round ahead then fail at once.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping

import torch
from tqdm import tqdm

from moe_fragment.fabric import Fabric, FleetError
from moe_fragment.fabric.rails import ExchangeError, Rail
from moe_fragment.fault_tolerance.checkpoint_transport import END_OF_STREAM, Inbox
from moe_fragment.schema import ConfigError

EXPECTED_ERRORS = (ConfigError, FleetError, OSError, ValueError)
ROUND_MESSAGES = 32
_TRANSFER_ERROR_PREFIX = "the transfer to"
Serializer = Callable[[tuple[int, int]], Iterator[torch.Tensor]]
"""A function that yields the messages of one share of a checkpoint, given as (index, count)."""


def transfer(
    fabric: Fabric, donor: int, receiver: int, serialize: Serializer, inbox: Inbox, timeout_s: float
) -> str | None:
    """Send a checkpoint from cluster `donor` to cluster `receiver`. Every rank of the fleet must call this.

    Args:
        serialize: called on each of the donor's gateways.
        inbox: used on each of the receiver's gateways. No two may have the same `share`.
        timeout_s: the limit for reading or writing one message. The whole transfer has no limit.

    Returns:
        An error message, or None on success. The result is equal on all ranks of a cluster.
    """
    stream = _Stream(fabric, donor, receiver, serialize, inbox, timeout_s)
    with (
        contextlib.closing(inbox),
        tqdm(
            desc=f"checkpoint from {inbox.name}",
            unit="B",
            unit_scale=True,
            dynamic_ncols=True,
            disable=fabric.cluster != receiver or fabric.local_rank > 0,
        ) as bar,
    ):
        while True:
            stream.run_round()
            status = (stream.error, stream.is_done, inbox.received_bytes, inbox.total_bytes)
            errors, done, received, totals = zip(*fabric.cluster_gather(status), strict=True)
            if cause := root_cause(dict(enumerate(errors))):
                if fabric.is_gateway:
                    fabric.collective(_abort, cause[1]).wait()
                return cause[1]
            bar.total = sum(totals)
            bar.update(sum(received) - bar.n)
            if all(done):
                return None


def root_cause(errors: Mapping[int, str | None]) -> tuple[int, str] | None:
    """Pick the error that caused a checkpoint transfer to fail, from the errors by cluster or by rank.

    One failure makes all other participants report a generic transfer error, so any other error is preferred. Return
    (index, message), or None if there is no error.
    """
    failures = [(index, error) for index, error in errors.items() if error]
    return min(failures, key=lambda row: row[1].startswith(_TRANSFER_ERROR_PREFIX)) if failures else None


def _abort(rail: Rail, cluster: int, clusters: int, reason: str) -> None:
    raise ExchangeError(reason)  # the fabric closes the rail, which unblocks the peers


class _Stream:
    """One rank's part in a transfer: it sends, receives or follows the messages of its rail."""

    def __init__(
        self, fabric: Fabric, donor: int, receiver: int, serialize: Serializer, inbox: Inbox, timeout_s: float
    ) -> None:
        self._fabric, self._donor, self._receiver = fabric, donor, receiver
        self._serialize, self._inbox, self._timeout_s = serialize, inbox, timeout_s
        self._messages: Iterator[torch.Tensor] | None = None
        self.is_done = not fabric.is_gateway
        self.error: str | None = None

    def run_round(self) -> None:
        """Move up to `ROUND_MESSAGES` messages, and update `is_done` and `error`."""
        fabric = self._fabric
        if not (self.is_done or fabric.collective(self._move).wait()[0] or self.error):
            name = fabric.names[self._receiver]
            self.error = f"{_TRANSFER_ERROR_PREFIX} {name} failed: {fabric.failure}; restart it"

    def _move(self, rail: Rail, cluster: int, clusters: int) -> None:
        try:
            for _ in range(ROUND_MESSAGES):
                message = self._send(rail) if cluster == self._donor else self._receive(rail)
                if not len(message):
                    self.is_done = True
                    return
        except EXPECTED_ERRORS as error:
            self.error = str(error)
            _abort(rail, cluster, clusters, self.error)

    def _send(self, rail: Rail) -> torch.Tensor:
        fabric = self._fabric
        with fabric.activity.busy(self._timeout_s):
            if self._messages is None:
                self._messages = self._serialize((fabric.lane.layout.rail, len(fabric.gateways)))
            message = next(self._messages, END_OF_STREAM)
        # The first byte is enough for the other clusters to detect the end.
        parts = [message if peer == self._receiver else message[:1] for peer in fabric.all_clusters]
        rail.exchange("heal", parts, "heal", source=())
        return message

    def _receive(self, rail: Rail) -> torch.Tensor:
        message = rail.exchange("heal", [], "heal", to=(), source=(self._donor,))[self._donor]
        if self._fabric.cluster == self._receiver and not self._inbox.is_complete:
            with self._fabric.activity.busy(self._timeout_s):
                self._inbox.take(message)  # raises if the stream ends early
        return message
