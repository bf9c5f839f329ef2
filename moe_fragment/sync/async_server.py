"""Runs a `Syncer` on the gateway that hosts it: a thread per peer that takes pushes, and one that merges in time."""

from __future__ import annotations

import logging
import threading
import time
from concurrent.futures import Future
from dataclasses import dataclass

import torch

from moe_fragment.codecs import Codec
from moe_fragment.fabric.async_messages import Mailbox
from moe_fragment.fabric.rails import ExchangeError
from moe_fragment.sync.async_server_state import Served
from moe_fragment.sync.async_syncer import Push, Syncer

log = logging.getLogger(__name__)

_HEADER = 6
"""Numbers before a push's payload: fragment, version, tokens, steps, seconds per step, data position."""
_ENDED = "the syncer has ended"


@dataclass(frozen=True)
class SyncerAnswer:
    """The global copy of a fragment after a merge.

    Attributes:
        version: how many merges of this life it has seen.
        quickest_s: see `Syncer`.
        counts: int64 [C], see `Served`.
        weights: fp32, of the rail's interval.
    """

    version: int
    quickest_s: float
    counts: torch.Tensor
    weights: torch.Tensor


def pack_push(push: Push, payload: torch.Tensor) -> torch.Tensor:
    """A push whose delta is encoded as `payload`, as a message."""
    numbers = [push.fragment, push.version, push.tokens, push.steps, push.step_s, push.read]
    return torch.cat([torch.tensor(numbers, dtype=torch.float64).view(torch.uint8), payload])


def pack_answer(answer: SyncerAnswer) -> torch.Tensor:
    """The answer as a message."""
    numbers = torch.cat([torch.tensor([answer.version, round(1e9 * answer.quickest_s)]), answer.counts])
    return torch.cat([numbers.view(torch.uint8), answer.weights.view(torch.uint8)])


def unpack_answer(body: torch.Tensor, clusters: int) -> SyncerAnswer:
    """Inverse of `pack_answer`, in a fleet of so many."""
    head = 8 * (2 + clusters)
    version, quickest_ns, *_ = numbers = body[:head].clone().view(torch.int64)
    return SyncerAnswer(
        int(version), float(quickest_ns) / 1e9, numbers[2:], body[head:].clone().view(torch.float32)
    )


class SyncerHost:
    """A syncer and its threads, which live until the clusters meet; thread-safe.

    Args:
        syncer: not used by anybody else while this lives.
        mailbox: to the other clusters' gateways of the same rail.
        codec: of pushes.
        peers: indices of the other clusters.
    """

    def __init__(self, syncer: Syncer, mailbox: Mailbox, codec: Codec, peers: list[int]) -> None:
        self._syncer = syncer
        self._mailbox = mailbox
        self._codec = codec
        self._changed = threading.Condition()
        self._waiting: dict[int, Future[SyncerAnswer]] = {}
        self._ended = False
        self._threads = [
            threading.Thread(target=self._merge, name="syncer", daemon=True),
            *(
                threading.Thread(target=self._serve, args=(peer,), name=f"syncer-{peer}", daemon=True)
                for peer in peers
            ),
        ]
        for thread in self._threads:
            thread.start()

    def offer(self, push: Push) -> Future[SyncerAnswer]:
        """Hand in a push; the future ends with the fragment's next global copy."""
        future: Future[SyncerAnswer] = Future()
        with self._changed:
            if self._ended:
                future.set_exception(ExchangeError(_ENDED))
                return future
            self._waiting[push.cluster] = future
            self._syncer.offer(push, time.monotonic())
            self._changed.notify_all()
        return future

    def leave(self, cluster: int) -> None:
        """A cluster pushes no more."""
        with self._changed:
            self._syncer.leave(cluster, time.monotonic())
            self._changed.notify_all()

    def snapshot(self) -> Served:
        """What is served now."""
        with self._changed:
            return self._syncer.served()

    def end(self) -> Served:
        """Merge no more; whoever waits for an answer gets none. The mailbox has been hung up.

        Returns:
            what was served last.
        """
        with self._changed:
            self._ended = True
            for future in self._waiting.values():
                future.set_exception(ExchangeError(_ENDED))
            self._waiting.clear()
            self._changed.notify_all()
        for thread in self._threads:
            thread.join()
        return self._syncer.served()

    def _merge(self) -> None:
        with self._changed:
            while not self._ended:
                for cluster, fragment in self._syncer.merge(time.monotonic()):
                    syncer = self._syncer
                    answer = SyncerAnswer(
                        syncer.versions[fragment],
                        syncer.quickest_s,
                        syncer.counts[fragment],
                        syncer.weights[fragment],
                    )
                    self._waiting.pop(cluster).set_result(answer)
                deadline_s = self._syncer.next_deadline_s
                self._changed.wait(None if deadline_s is None else max(0.0, deadline_s - time.monotonic()))

    def _serve(self, peer: int) -> None:
        try:
            while (body := self._mailbox.receive(peer)).numel():
                fragment, version, tokens, steps, step_s, read = (
                    body[: 8 * _HEADER].clone().view(torch.float64).tolist()
                )
                size = self._syncer.weights[int(fragment)].numel()
                delta = self._codec.decode(body[8 * _HEADER :].clone(), size)
                push = Push(peer, int(fragment), int(version), tokens, int(steps), step_s, int(read), delta)
                self._mailbox.send(peer, pack_answer(self.offer(push).result()))
        except ExchangeError as error:  # the clusters meet soon, and begin again with those who are there
            log.info("the syncer hears no more of a cluster: %s", error)
        self.leave(peer)
