"""Transfers snapshots of expert weights within and between clusters.

Gateways send snapshots to each other in the background, in safetensors format. Each message also carries a step number,
which confirms that all snapshots up to that step have been sent. A receiver can thus wait for a step without knowing
which snapshots to expect.
"""

from __future__ import annotations

import contextlib
import logging
import math
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass

import safetensors.torch
import torch
import torch.distributed as dist
from safetensors import SafetensorError

from moe_fragment.fabric import Fabric
from moe_fragment.fabric.async_messages import Mailbox
from moe_fragment.fabric.rails import ExchangeError
from moe_fragment.sync.batched_copies import to_host

log = logging.getLogger(__name__)

_MESSAGE_BYTES = 16 * 2**20
_SENT_UP_TO = "sent up to"
_COMPLETE = "complete"
"""The name of an empty snapshot that follows the last one of an initial transfer."""
_READY = "ready"
"""The name of an empty snapshot with which a starting cluster reports that it has all its replicas."""


@dataclass(frozen=True, eq=False)
class Snapshot:
    """A copy of the expert parameter `name`, taken after training step `step`.

    `data` may hold only a slice of the parameter. `offset` is then the index of the slice's first element.
    """

    name: str
    step: int
    data: torch.Tensor
    offset: int = 0


def _pack(snapshots: Sequence[Snapshot]) -> torch.Tensor:
    keys = [f"{item.name}|{item.step}|{item.offset}" for item in snapshots]
    tensors = dict(zip(keys, to_host(item.data for item in snapshots), strict=True))
    return torch.frombuffer(bytearray(safetensors.torch.save(tensors)), dtype=torch.uint8)


def _unpack(message: torch.Tensor) -> list[Snapshot]:
    try:
        tensors = safetensors.torch.load(message.numpy().tobytes())
    except (safetensors.SafetensorError, KeyError) as error:
        raise ValueError(f"a message with expert replicas is malformed: {error}") from None
    snapshots = []
    for key, data in tensors.items():
        name, step, offset = key.split("|")
        snapshots.append(Snapshot(name, int(step), data, int(offset)))
    return sorted(snapshots, key=lambda item: item.step)


def redistribute(
    fabric: Fabric, snapshots: Iterable[Snapshot], rank_of: Callable[[str], int]
) -> list[Snapshot]:
    """Exchange snapshots of expert weights among the ranks of this cluster.

    Each snapshot goes to the rank `rank_of(snapshot.name)`. Return the snapshots addressed to this rank. Collective
    over the cluster.
    """
    by_rank: list[list[Snapshot]] = [[] for _ in range(fabric.local_ranks)]
    for snapshot in snapshots:
        by_rank[rank_of(snapshot.name)].append(snapshot)
    local, by_rank[fabric.local_rank] = by_rank[fabric.local_rank], []
    if fabric.control is None:
        return local
    messages = [_pack(part) if part else torch.empty(0, dtype=torch.uint8) for part in by_rank]
    sent_R = torch.tensor([len(message) for message in messages])
    received_R = torch.empty_like(sent_R)
    with fabric.clock.waiting(local=True):
        dist.all_to_all_single(received_R, sent_R, group=fabric.control)
        data = torch.empty(int(received_R.sum()), dtype=torch.uint8)
        dist.all_to_all_single(
            data, torch.cat(messages), received_R.tolist(), sent_R.tolist(), group=fabric.control
        )
    return local + [item for part in data.split(received_R.tolist()) if len(part) for item in _unpack(part)]


class ReplicaChannel:
    """Exchanges snapshots of expert weights with other clusters in the background.

    A gateway runs one sending and one receiving thread per peer cluster. Other ranks transfer nothing.

    With `newest_only`, the send and receive queues keep only the newest snapshot of each parameter. This bounds memory
    use when training runs ahead of the transfers.
    """

    def __init__(self, *, newest_only: bool) -> None:
        self._newest_only = newest_only
        self._changed = threading.Condition()
        self._mailbox: Mailbox | None = None
        self._sessions: list[threading.Thread] = []
        self._outboxes: dict[int, dict[Hashable, Snapshot]] = {}
        self._inbox: dict[Hashable, Snapshot] = {}
        self._published = -1
        self._received: dict[int, int] = defaultdict(lambda: -1)
        """The step up to which each peer's snapshots have arrived."""
        self._responsive: set[int] = set()
        """The peers that are worth waiting for: connected, and not silent since a time-out."""
        self._complete: set[int] = set()
        self._ready: set[int] = set()
        self.broken: frozenset[int] = frozenset()
        """The peers whose current link has closed."""
        self._heard_at_s = 0.0

    def connect(self, mailbox: Mailbox | None) -> None:
        """Use the connections in `mailbox` to reach other clusters, or disconnect if `mailbox` is None.

        Call this whenever the clusters have reconnected. Expert weights queued for a cluster are still sent if
        `mailbox` has a connection to that cluster.
        """
        peers = () if mailbox is None else mailbox.peers
        with self._changed:
            previous, self._mailbox = self._mailbox, mailbox
            self._outboxes = {peer: self._outboxes.get(peer, {}) for peer in peers}
            self._responsive, self._ready, self.broken = set(peers), set(), frozenset()
            self._changed.notify_all()
        if previous is not None:
            previous.hang_up()
        self._sessions = [session for session in self._sessions if session.is_alive()]
        if mailbox is not None:
            self._sessions.append(_start_thread(self._run_session, mailbox))

    def close(self) -> None:
        """Stop all transfers and threads."""
        self.connect(None)
        for session in self._sessions:
            session.join()

    def publish(self, step: int, by_peer: Mapping[int, Sequence[Snapshot]]) -> None:
        """Queue snapshots of expert weights for sending to other clusters.

        `by_peer` maps each destination cluster to the snapshots to send. The call also marks `step` as complete:
        once the queue has been delivered, receivers stop waiting for weights of that step.
        """
        with self._changed:
            for peer, outbox in self._outboxes.items():
                outbox.update((self._key(item), item) for item in by_peer.get(peer, ()))
            if not self._newest_only:
                self._published = step
            self._changed.notify_all()

    def finish_initial_transfer(self, step: int, peers: Iterable[int]) -> None:
        """Tell the clusters in `peers` that all of this cluster's experts have been sent.

        A cluster that is starting up needs a first copy of every remote expert, so it waits for this message.
        """
        self.publish(step, {peer: [Snapshot(_COMPLETE, step, torch.zeros(1))] for peer in peers})

    def wait_for_initial_transfer(self, peers: Collection[int], timeout_s: float) -> list[int]:
        """Wait for the first full copy of the experts of each cluster in `peers`.

        Return the clusters whose transfer failed. A transfer fails if the sender disconnects, or if no data arrives for
        `timeout_s` seconds.
        """
        return self._wait(peers, self._complete.__contains__, timeout_s)

    def announce_ready(self, step: int) -> None:
        """Tell the other clusters that this cluster has loaded copies of their experts and is ready to train.

        `step` is the last completed training step.
        """
        self.publish(step, {peer: [Snapshot(_READY, step, torch.zeros(1))] for peer in self._outboxes})

    def wait_until_ready(self, peers: Collection[int], timeout_s: float) -> None:
        """Wait until the clusters in `peers` report that they are ready to train.

        A cluster reports this by calling `announce_ready`. Disconnected clusters are skipped. The wait also ends if no
        data arrives for `timeout_s` seconds.
        """
        self._wait(peers, self._ready.__contains__, timeout_s)

    def wait_for_step(self, step: int, peers: Collection[int], timeout_s: float) -> None:
        """Wait until all expert weight updates up to `step` have arrived from the clusters in `peers`.

        If no data arrives for `timeout_s` seconds, return without raising an error.
        """
        self._wait(peers, lambda peer: self._received[peer] >= step, timeout_s)

    def _wait(self, peers: Collection[int], is_done: Callable[[int], bool], timeout_s: float) -> list[int]:
        started_s = time.monotonic()
        with self._changed:
            while awaited := {peer for peer in peers if peer in self._responsive and not is_done(peer)}:
                left_s = max(started_s, self._heard_at_s) + timeout_s - time.monotonic()
                if left_s > 0:
                    self._changed.wait(left_s)
                else:
                    self._responsive -= awaited
            return [peer for peer in peers if not is_done(peer)]

    def take(self, step: float = math.inf, limit_bytes: float = math.inf) -> list[Snapshot]:
        """Pop snapshots of expert weights from the receive queue, in order of arrival.

        Snapshots newer than `step` stay in the queue. Popping stops once the total size reaches `limit_bytes`, so the
        result may exceed that limit by one snapshot.
        """
        with self._changed:
            taken = _first_bytes((item for item in self._inbox.values() if item.step <= step), limit_bytes)
            return [self._inbox.pop(self._key(item)) for item in taken]

    def _key(self, snapshot: Snapshot) -> Hashable:
        return snapshot.name if self._newest_only else (snapshot.name, snapshot.step)

    def _run_session(self, mailbox: Mailbox) -> None:
        threads = [
            _start_thread(run, mailbox, peer) for peer in mailbox.peers for run in (self._send, self._receive)
        ]
        for thread in threads:
            thread.join()
        mailbox.close()

    def _send(self, mailbox: Mailbox, peer: int) -> None:
        sent_up_to = -1
        with contextlib.suppress(ExchangeError):  # the next rendezvous reconnects
            while True:
                with self._changed:
                    while (
                        self._mailbox is mailbox
                        and not self._outboxes[peer]
                        and sent_up_to == self._published
                    ):
                        self._changed.wait()
                    if self._mailbox is not mailbox:
                        return
                    outbox = self._outboxes[peer]
                    queued = iter(outbox.values())
                    batch = _first_bytes(queued, _MESSAGE_BYTES)
                    following = next(queued, None)
                    sent_up_to = self._published if following is None else following.step - 1
                mailbox.send(peer, _pack([*batch, Snapshot(_SENT_UP_TO, sent_up_to, torch.zeros(1))]))
                with self._changed:
                    for (
                        item
                    ) in batch:  # a replacement goes to the end of the queue, so that no expert starves
                        if (current := outbox.pop(self._key(item), item)) is not item:
                            outbox[self._key(item)] = current

    def _receive(self, mailbox: Mailbox, peer: int) -> None:
        try:
            while True:
                snapshots = _unpack(mailbox.receive(peer))
                with self._changed:
                    for item in snapshots:
                        if item.name == _SENT_UP_TO:
                            self._received[peer] = max(item.step, self._received[peer])
                        elif item.name == _READY:
                            self._ready.add(peer)
                        elif item.name == _COMPLETE:
                            self._complete.add(peer)
                        else:
                            self._inbox[self._key(item)] = item
                    if self._mailbox is mailbox:
                        self._responsive.add(peer)
                    self._heard_at_s = time.monotonic()
                    self._changed.notify_all()
        except ExchangeError:
            pass
        except (SafetensorError, ValueError) as error:
            log.warning("received an invalid update of frozen replicas: %s", error)
        mailbox.hang_up(peer)
        with self._changed:
            if self._mailbox is mailbox:
                self._responsive.discard(peer)
                self.broken |= {peer}
            self._changed.notify_all()


def _first_bytes(snapshots: Iterable[Snapshot], limit_bytes: float) -> list[Snapshot]:
    """Take items from `snapshots` until their total size reaches `limit_bytes`.

    The item that crosses the limit is included in the result.
    """
    taken = []
    for item in snapshots:
        taken.append(item)
        if (limit_bytes := limit_bytes - item.data.nbytes) <= 0:
            break
    return taken


def _start_thread(target: Callable[..., None], *arguments: object) -> threading.Thread:
    thread = threading.Thread(target=target, args=arguments, name="replicas", daemon=True)
    thread.start()
    return thread
