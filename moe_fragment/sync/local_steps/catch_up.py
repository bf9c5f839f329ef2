"""Sends DiLoCo's global weights to a rejoining cluster while the fleet keeps training.

The global weights and optimizer state change only at outer steps. Between those, an up-to-date cluster (the donor)
sends them in chunks from a background thread. The rejoining cluster applies each outer update to the chunks that it
already has, so they stay bitwise equal to the donor's. It starts training on its own data once all chunks have arrived.

Each gateway transfers one slice, which a `StateRelay` reads from or writes to the ranks that keep it.

The fleet pauses briefly when the transfer begins. A small model arrives within that pause, which saves the rejoining
cluster from waiting for the next outer step.

During the transfer, the rejoining cluster already runs its experts on tokens from other clusters. If the run sends no
tokens between clusters, the rejoining cluster only follows the donor's step count.
"""

from __future__ import annotations

import logging
import struct
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch

from moe_fragment.fabric import FAILED, OK, FleetError
from moe_fragment.fabric.async_messages import Mailbox
from moe_fragment.fabric.rails import ExchangeError
from moe_fragment.launch.interruption import announce_interruption
from moe_fragment.sync.catch_up import NO_DONOR, TRANSFER_FAILED, CatchUp
from moe_fragment.sync.local_steps.diloco import ParameterSync
from moe_fragment.sync.local_steps.fragment import DiLoCoFragment
from moe_fragment.sync.replicas import ReplicaLayout
from moe_fragment.sync.sharded.relay import StateRelay

log = logging.getLogger(__name__)

_FIRST_ELEMENTS = 2**18
_MAX_ELEMENTS = 2**24
"""The initial and maximum number of elements in a chunk."""
_CHUNK_S = 0.5
"""The target transfer time of a chunk, which bounds how long catch-up delays an outer step."""
_HEARTBEAT_S = 5.0
"""Maximum seconds between replies to a rejoining cluster that is waiting and has no more chunks to request."""
_INITIAL_WAIT_S = 1.0
"""Seconds per replica group that training pauses when a cluster rejoins, so that a small model arrives at once."""
_MAX_VOTE_TRIES = 4
_REQUEST = struct.Struct("=4q")
"""Replica group, fragment, offset and number of elements. A request for no elements asks only for the donor's step."""
_REPLY = struct.Struct("=2q")
"""Whether the donor stops sending, and its step. Unless it stops, the requested fp32 values follow."""


@dataclass(frozen=True)
class _Progress:
    """A cluster's ballot: the first replica group that it lacks, and the halves of its global weights' checksum."""

    next_group: int
    digest: Sequence[float] = ()


class DiLoCoCatchUp(CatchUp):
    """Streams the global weights and the outer optimizer's state to rejoining clusters between outer steps."""

    is_live = True
    _pending: dict[int, int]
    """Maps each rejoining cluster's index to the first replica group that it has not fully received."""
    _relay: StateRelay

    def __init__(self, layout: ReplicaLayout, groups: Sequence[ParameterSync]) -> None:
        super().__init__(layout)
        self._groups = groups
        self._end = len(groups)
        """One past the last replica group index. It marks a cluster that has received all groups."""
        self._fragments = [fragment for group_sync in groups for fragment in group_sync.fragments]
        self._threads: list[threading.Thread] = []
        self._changed = threading.Condition()
        self._step = 0
        """The latest step reached by this cluster or, during catch-up, by the peer that sends it the weights."""
        self._stopping = self._draining = self._ended = self._broken = False
        self._idle = True
        """Whether this gateway has no catch-up data left to send or receive before the next outer step."""
        self._next = (self._end, 0, 0)
        """The first element that this gateway has not received: (replica group, fragment, offset)."""
        for group_sync in groups:
            group_sync.before_outer_step = self._pause

    def metadata(self) -> list[dict[str, Any]]:
        return [group_sync.metadata() for group_sync in self._groups]

    def start(self, newcomers: Sequence[int], step: int, metadata: list[dict[str, Any]]) -> None:
        self._pause()
        self._pending = dict.fromkeys(newcomers, 0)
        if self._fabric.cluster in newcomers:
            self._next = self._normalize_cursor(0, 0, 0)
            for group_sync, schedule in zip(self._groups, metadata, strict=True):
                group_sync.adopt_schedule(schedule)
        self._step = step
        self._start_transfers()
        before: dict[int, int] = {}
        while self._pending and self._pending != before:
            before = self._pending
            with self._changed:
                self._changed.wait_for(lambda: self._idle, timeout=_INITIAL_WAIT_S)
            self._pause()
            self._exchange_progress(step)
            self._start_transfers()

    def after_step(self, step: int, *, synced: bool) -> None:
        self._advance_step(step)
        if self._pending and not self._fabric.contributing:
            raise FleetError(NO_DONOR)
        if self._pending and synced and not any(group.in_flight for group in self._groups):
            self._exchange_progress(step)
            self._start_transfers()

    def wait_for_donor(self, step: int) -> None:
        with self._changed:
            self._changed.wait_for(lambda: self._ended or self._step >= step)
            broken = self._broken
        if not self._fabric.cluster_min(int(not broken)):
            announce_interruption("a peer stopped sending the current weights")
            raise FleetError(
                "lost the peer that was sending this cluster the current weights; restart this cluster to rejoin"
            )

    def finish(self, step: int, retries: int) -> None:
        while self._pending:
            self._pause(drain=True)
            broken = self._broken
            self._exchange_progress(step)
            if not self._pending:
                break
            retries -= broken
            if retries < 0:
                raise FleetError(TRANSFER_FAILED)
            self._start_transfers()

    def _start_transfers(self) -> None:
        """Start the background threads that transfer the global weights to rejoining clusters.

        Each rejoining cluster is assigned an up-to-date cluster to download from.
        """
        self._publish_pending()
        self._stopping = self._draining = self._broken = False
        self._idle = True
        this = self._fabric.cluster
        donors = {}
        if self._next[0] < self._pending.get(this, 0):  # no present cluster holds the groups in between
            self._next = self._normalize_cursor(self._pending[this], 0, 0)
        for cluster, group in self._pending.items():
            donor = self._donor(cluster, group)
            if donor is None:
                raise FleetError(NO_DONOR)
            donors[cluster] = donor
        self._ended = not self._fabric.is_gateway or this not in donors
        if this not in {*donors, *donors.values()}:
            return
        states = [(fragment.vector, _parts(fragment)) for fragment in self._fragments]
        self._relay = StateRelay(self._fabric.background, states, write=this in donors)
        if self._fabric.is_gateway:
            self._idle = False
            mailbox = self._fabric.mailbox("heal", outlasts=True)
            if this in donors:
                self._start_thread(self._receive_chunks, mailbox, donors[this])
            for cluster, donor in donors.items():
                if this == donor:
                    self._start_thread(self._send_chunks, mailbox, cluster)
        # This is no daemon, because the process must not exit during a collective. It ends when the main thread does.
        relay = threading.Thread(
            target=self._serve, args=([*self._threads],), name="catch-up-relay", daemon=False
        )
        self._threads.append(relay)
        relay.start()

    def _serve(self, clients: list[threading.Thread]) -> None:
        try:
            self._relay.serve(clients)
        except ExchangeError as error:
            log.warning("the transfer of weights to a rejoining cluster stopped: %s", error)

    def _transfer(self, fragment: DiLoCoFragment, offset: int, values: torch.Tensor) -> None:
        """Read (on the sender) or write (on the receiver) a fragment's state at `offset` in this gateway's slice."""
        self._relay.transfer(self._fragments.index(fragment), fragment.vector.rails.low + offset, values)

    def _start_thread(self, target: Any, mailbox: Mailbox, peer: int) -> None:
        def run() -> None:
            broken = True
            try:
                target(mailbox, peer)
                broken = False
            except ExchangeError as error:
                log.warning("the transfer of weights to a rejoining cluster stopped: %s", error)
            finally:
                if broken:  # or the peer would wait for the next message
                    mailbox.hang_up(peer, "the transfer of weights failed")
                with self._changed:
                    self._ended = True
                    self._broken = broken
                    self._changed.notify_all()

        self._threads.append(threading.Thread(target=run, name=f"catch-up-{peer}", daemon=True))
        self._threads[-1].start()

    def _pause(self, *, drain: bool = False) -> None:
        """Stop this rank's background threads that transfer weights to rejoining clusters.

        By default, the threads finish only the current chunk of weights. With `drain`, they transfer all remaining
        chunks first. All ranks of the cluster must call this.
        """
        with self._changed:
            self._stopping = True
            self._draining = drain
            self._changed.notify_all()
        for thread in self._threads:
            thread.join()
        self._threads = []
        self._fabric.release_mailbox()

    def _advance_step(self, step: int) -> None:
        with self._changed:
            self._step = max(self._step, step)
            self._changed.notify_all()

    def _exchange_progress(self, step: int) -> None:
        """Tell all clusters how far each rejoining cluster is with downloading the global weights.

        A finished download is verified against the fleet's trunk checksum. The rejoining cluster then loads the weights
        into its model and can start training.
        """
        fabric = self._fabric
        next_group = fabric.cluster_min(self._next[0])
        for _ in range(_MAX_VOTE_TRIES):
            with fabric.commit_scope(step) as scope:
                verdict = scope.vote(OK, _Progress(next_group))
                progress = {i: verdict.ballots[i].next_group for i in fabric.filter_present([*self._pending])}
                complete = [i for i, group in progress.items() if self._next_available(i, group) == self._end]
                if complete and verdict.outcome != FAILED:
                    digest = self._groups[0].digest()
                    verdict = scope.vote(OK, _Progress(next_group, divmod(digest, 2**32)))
            if verdict.outcome != FAILED:
                break
        else:
            raise FleetError(
                "communication between clusters failed repeatedly while a cluster was rejoining: "
                f"{fabric.failure_reason()}; check the links with `moe-fragment doctor`"
            )
        reference = next((cluster for cluster in verdict.present if cluster not in self._pending), None)
        verified = [
            cluster
            for cluster in complete
            if reference is not None and verdict.ballots[cluster].digest == verdict.ballots[reference].digest
        ]
        self._pending = {  # a cluster with a wrong checksum stays pending and raises below
            cluster: 0 if cluster in complete else self._next_available(cluster, group)
            for cluster, group in progress.items()
            if cluster not in verified
        }
        self._publish_pending()
        if fabric.cluster in verified:
            masters = self._shards.masters()
            for fragment in self._fragments:
                fragment.vector.distribute(fragment.global_weights, masters)
            self._shards.publish_masters()
        elif fabric.cluster in complete:
            raise FleetError(
                "the trunk weights that this cluster received while rejoining do not match the fleet's checksum; "
                "restart this cluster"
            )

    def _next_available(self, cluster: int, group: int) -> int:
        """Return the index of the next parameter group that the rejoining `cluster` can download.

        Parameters are grouped by the clusters that hold them. The search starts at index `group` and skips groups that
        no up-to-date peer can send. If no group remains, the number of groups is returned.
        """
        return next((i for i in range(group, self._end) if self._donor(cluster, i) is not None), self._end)

    def _send_chunks(self, mailbox: Mailbox, cluster: int) -> None:
        """Send a rejoining cluster the chunks of global weights that it requests, until the next outer step."""
        reported_step = -1
        while True:
            group, index, offset, size = self._read_request(mailbox.receive(cluster))
            with self._changed:
                if not size:
                    self._mark_idle()
                    self._changed.wait_for(
                        lambda: self._stopping or self._step > reported_step,  # noqa: B023
                        timeout=_HEARTBEAT_S,
                    )
                stopping = self._stopping and not (size and self._draining)
                reported_step = self._step
            answer = [torch.tensor([stopping, reported_step]).view(torch.float32)]
            if size and not stopping:
                fragment = self._groups[group].fragments[index]
                values = fragment.global_weights.new_empty(len(_parts(fragment)), size)
                self._transfer(fragment, offset, values)
                answer.append(values.view(-1))
            mailbox.send(cluster, torch.cat(answer).view(torch.uint8))
            if stopping:
                return

    def _read_request(self, message: torch.Tensor) -> tuple[int, int, int, int]:
        """Decode a request for weights. Raise ExchangeError unless this gateway has the requested elements."""
        if len(message) != _REQUEST.size:
            raise ExchangeError(f"corrupt request: expected {_REQUEST.size} bytes, got {len(message)}")
        group, index, offset, size = _REQUEST.unpack(message.numpy().data)
        fragments = self._groups[group].fragments if 0 <= group < self._end else []
        available = fragments[index].vector.rails.size if 0 <= index < len(fragments) else 0
        if size and not (0 < size <= _MAX_ELEMENTS and 0 <= offset <= available - size):
            raise ExchangeError(f"corrupt request: no {size} elements at {group, index, offset}")
        return group, index, offset, size

    def _receive_chunks(self, mailbox: Mailbox, donor: int) -> None:
        """Download the global weights and the outer optimizer's state to this rejoining cluster.

        `donor` is the index of the up-to-date cluster that sends them. Chunks are requested one at a time until the
        sender stops for the next outer step.
        """
        cluster = self._fabric.cluster
        groups = [index for index in range(self._end) if self._donor(cluster, index) == donor]
        wanted = _FIRST_ELEMENTS
        while True:
            group, index, offset = self._next
            size = parts = 0
            if group in groups:
                fragment = self._groups[group].fragments[index]
                size = min(wanted, fragment.vector.rails.size - offset)
                parts = len(_parts(fragment))
            else:
                with self._changed:
                    self._mark_idle()
            began_s = time.monotonic()
            mailbox.send(donor, torch.tensor([group, index, offset, size]).view(torch.uint8))
            stopping, step, values = _read_reply(mailbox.receive(donor), parts * size)
            self._advance_step(step)
            if stopping:
                return
            if group not in groups:
                continue
            self._transfer(fragment, offset, values.view(parts, size))
            sizes = [each.vector.rails.size for each in self._fragments]
            self._show_progress(sum(sizes[: self._fragments.index(fragment)]) + offset + size, sum(sizes))
            wanted = _next_chunk_size(wanted, time.monotonic() - began_s)
            self._next = self._normalize_cursor(group, index, offset + size)

    def _mark_idle(self) -> None:
        """Signal that a weight transfer to a rejoining cluster has finished.

        This wakes the training thread if it is waiting in `start`. Transfers to other clusters may still be running.
        """
        self._idle = True
        self._changed.notify_all()

    def _normalize_cursor(self, group: int, index: int, offset: int) -> tuple[int, int, int]:
        """Return the position of the next weight to download, as (group, index, offset).

        `group` selects a parameter group, `index` a Streaming DiLoCo fragment in that group, and `offset` an element. A
        position at the end of a fragment moves to the start of the next fragment, which may be in a later group.
        """
        while group < self._end:
            fragments = self._groups[group].fragments
            if index == len(fragments):
                group += 1
                index = 0
                offset = 0
            elif offset == fragments[index].vector.rails.size:
                index += 1
                offset = 0
            else:
                break
        return group, index, offset


def _parts(fragment: DiLoCoFragment) -> list[torch.Tensor]:
    return [fragment.global_weights, *fragment.optimizer_state.tensors.values()]


def _read_reply(message: torch.Tensor, elements: int) -> tuple[bool, int, torch.Tensor]:
    """Decode the reply to a request for `elements` values into (stopping, step, values), or raise ExchangeError."""
    if len(message) >= _REPLY.size:
        stopping, step = _REPLY.unpack_from(message.numpy().data)
        if len(message) == _REPLY.size + (0 if stopping else elements * torch.float32.itemsize):
            return bool(stopping), step, message[_REPLY.size :].view(torch.float32)
    raise ExchangeError(f"corrupt reply: {len(message)} bytes do not hold the {elements} requested values")


def _next_chunk_size(size: int, took_s: float) -> int:
    """Return how many weight elements a rejoining cluster should request next.

    The previous request for `size` elements took `took_s` seconds. The size is adjusted so that a request takes about
    `_CHUNK_S` seconds.
    """
    factor = min(2.0, max(0.5, _CHUNK_S / max(took_s, 1e-3)))
    return min(_MAX_ELEMENTS, max(_FIRST_ELEMENTS // 16, round(size * factor)))
