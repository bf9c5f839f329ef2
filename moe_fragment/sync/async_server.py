"""The threads and wire format of the parameter server, which runs on the gateways of one cluster."""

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
from moe_fragment.sync.async_syncer import Push, ServerState, Syncer

log = logging.getLogger(__name__)

_HEADER_FIELDS = 6
"""Number of fp64 header fields in a push: fragment, version, tokens, steps, seconds per step, data position."""
_ENDED = "the parameter server has stopped"


@dataclass(frozen=True)
class SyncerAnswer:
    """The parameter server's reply to a cluster that sent a pseudo-gradient.

    The model is synchronized in parts called fragments. The reply carries one fragment's global weights after the outer
    step.

    Attributes:
        version: the number of outer steps that this server has applied to the fragment.
        fastest_step_s: the step time of the fastest cluster.
        counts: how many sequences per cluster the weights were trained on, int64 [clusters].
        weights: this rail's slice of the weights, fp32. They are a view of `message`.
        message: the serialized reply. Several clusters may share it, so it must not be modified.
    """

    version: int
    fastest_step_s: float
    counts: torch.Tensor
    weights: torch.Tensor
    message: torch.Tensor


def pack_push(push: Push, payload: torch.Tensor) -> torch.Tensor:
    """Serialize an update for the parameter server to bytes.

    `push` supplies the header fields, and `payload` is the encoded pseudo-gradient.
    """
    header = [push.fragment, push.version, push.tokens, push.steps, push.step_s, push.read]
    return torch.cat([torch.tensor(header, dtype=torch.float64).view(torch.uint8), payload])


def pack_answer(syncer: Syncer, fragment: int) -> torch.Tensor:
    """Serialize the server's reply to bytes, with a copy of the current global weights of one model fragment."""
    header = torch.tensor([syncer.versions[fragment], round(1e9 * syncer.fastest_step_s)])
    parts = header, syncer.counts[fragment], syncer.weights[fragment]
    return torch.cat([part.view(torch.uint8) for part in parts])


def unpack_answer(body: torch.Tensor, clusters: int) -> SyncerAnswer:
    """Deserialize the server's reply in a fleet of `clusters` clusters."""
    head = 8 * (2 + clusters)
    version, fastest_ns, *_ = header = body[:head].clone().view(torch.int64)
    return SyncerAnswer(
        int(version), float(fastest_ns) / 1e9, header[2:], body[head:].view(torch.float32), body
    )


class SyncerHost:
    """Runs the parameter server in background threads. Thread-safe.

    One thread serves each peer cluster, and another applies the outer steps. A new instance is created whenever the
    clusters reconnect.

    Args:
        syncer: the server's state and logic. No other code may use it while this object runs.
        mailbox: the connection to the other gateways on this rail.
        peers: the indices of the other clusters.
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
        """Submit a cluster's pseudo-gradient to the parameter server.

        Returns a future for the server's reply, which holds the updated global weights.
        """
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
        """Mark `cluster` as inactive, so that outer steps no longer wait for its pseudo-gradients."""
        with self._changed:
            self._syncer.leave(cluster, time.monotonic())
            self._changed.notify_all()

    def snapshot(self) -> ServerState:
        """Return the server's global weights and momentum, and how many sequences per cluster they were trained on."""
        with self._changed:
            return self._syncer.served()

    def end(self) -> ServerState:
        """Stop the server, fail all pending replies and return its final state.

        Close the connections to the other clusters first, because this waits for the threads that read them.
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
                self._reply(self._syncer.merge(time.monotonic()))
                deadline_s = self._syncer.next_deadline_s
                self._changed.wait(None if deadline_s is None else max(0.0, deadline_s - time.monotonic()))

    def _reply(self, recipients: list[tuple[int, int]]) -> None:
        answers: dict[int, SyncerAnswer] = {}
        for cluster, fragment in recipients:
            if fragment not in answers:
                clusters = len(self._syncer.counts[fragment])
                answers[fragment] = unpack_answer(pack_answer(self._syncer, fragment), clusters)
            self._waiting.pop(cluster).set_result(answers[fragment])

    def _serve(self, peer: int) -> None:
        try:
            while (answer := self._receive_push(peer)) is not None:
                self._mailbox.send(peer, answer.result().message)
                del answer  # or its weights would stay in memory until the next push
        except ExchangeError as error:  # the next rendezvous restarts the server with the remaining clusters
            log.info("the parameter server lost its connection to a cluster: %s", error)
        self.leave(peer)

    def _receive_push(self, peer: int) -> Future[SyncerAnswer] | None:
        """Wait for a cluster's next pseudo-gradient and submit it. Return None if the cluster has finished training."""
        body, head = self._mailbox.receive(peer), 8 * _HEADER_FIELDS
        if not body.numel():
            return None
        fragment, version, tokens, steps, step_s, read = body[:head].clone().view(torch.float64).tolist()
        delta = self._codec.decode(body[head:], self._syncer.weights[int(fragment)].numel())
        return self.offer(
            Push(peer, int(fragment), int(version), tokens, int(steps), step_s, int(read), delta)
        )
