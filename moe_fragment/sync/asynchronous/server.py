"""Both ends of the connection to the parameter server. They run in the background on all ranks of a cluster.

A push has the header (fragment, version, tokens, steps, seconds per step, data position). Its pseudo-gradient follows,
unless it has no tokens and therefore no weight. An empty header means that the cluster has finished training. A reply
has the header (version, seconds per step of the fastest cluster, sequences per cluster), and then the fp32 weights.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Mapping, Sequence
from concurrent.futures import Future
from dataclasses import replace
from typing import Any

import torch

from moe_fragment.fabric import Fabric
from moe_fragment.fabric.rails import ExchangeError
from moe_fragment.sync.asynchronous.push import AsyncFragment
from moe_fragment.sync.asynchronous.syncer import Policy, Push, ServerState, Syncer, SyncerAnswer
from moe_fragment.sync.sharded.codec import state_reader
from moe_fragment.sync.sharded.lockstep import LockstepLoop, Task, completed
from moe_fragment.sync.sharded.mailbox import ShardedMailbox

log = logging.getLogger(__name__)

_PUSH_FIELDS = 6


class SyncerClient:
    """Sends this cluster's pushes to the parameter server on the cluster with index `server`.

    A new instance is created whenever the clusters reconnect. Unless noted otherwise, all ranks of the cluster must
    call each method together.
    """

    def __init__(self, fabric: Fabric, fragments: Sequence[AsyncFragment], server: int) -> None:
        self._fabric = fabric
        self._fragments = fragments
        self._server = server
        self._mailbox = ShardedMailbox(fabric)
        self._group = self._mailbox.group
        self._latest: Future[Any] = completed(None)
        """The reply to the latest push."""
        self._loop = LockstepLoop(
            self._group,
            fragments[0].vector.device,
            after_round=self._after_round,
            on_error=self._mailbox.hang_up,  # or the peers would wait for this cluster's messages
        )

    def push(self, push: Push, seed: int, *, healthy: bool) -> Future[SyncerAnswer]:
        """Compress and submit a pseudo-gradient in the background, and return a future for the reply.

        The future has the same outcome on all ranks. `push.delta` is in use until it is done. `seed` is passed to the
        codec, which is skipped unless the weights are `healthy`.
        """
        self._latest = self._loop.start(self._push(push, seed, healthy))
        return self._latest

    def _push(self, push: Push, seed: int, healthy: bool) -> Task[SyncerAnswer]:
        fragment = self._fragments[push.fragment]
        mailbox = self._mailbox
        header = [push.fragment, push.version, push.tokens, push.steps, push.step_s, push.read]
        payloads = []
        if healthy and fragment.codec is not None:
            fragment.codec.encode_chunks(self._group, state_reader(push.delta), seed)
            payloads = [fragment.codec.join(self._group)] if push.tokens else []
            fragment.codec.finish(push.delta, decode=False)
        if fragment.codec is None and push.tokens:
            yield from mailbox.send_state(self._server, header, fragment.exact, push.delta)
        else:
            yield from mailbox.send(self._server, header, payloads)
        del payloads
        try:
            reply = yield from mailbox.receive_header(self._server, 2 + self._fabric.clusters)
            version, fastest_step_s, *counts = _checked(reply)
            weights = yield from mailbox.receive_state(self._server, fragment.exact)
        except ValueError as error:
            log.warning("could not read the parameter server's reply: %s", error)
            raise ExchangeError(str(error)) from None
        return SyncerAnswer(int(version), fastest_step_s, torch.tensor([*map(int, counts)]), weights)

    def leave(self) -> None:
        """Tell the server that this cluster will send no more pushes, without waiting."""
        self._loop.start(self._leave())

    def _leave(self) -> Task[None]:
        yield self._latest
        yield from self._mailbox.send(self._server, [])

    def snapshot(self) -> ServerState | None:
        """Wait until the latest push is encoded, and return the server's state if the server runs here."""
        taken = self._loop.start(self._snapshot())
        if taken.exception() is None:
            return taken.result()
        self.check()
        return self._server_state()  # `close` has ended the loop

    def _snapshot(self) -> Task[ServerState | None]:
        yield from ()
        return self._server_state()

    def stop(self) -> ServerState | None:
        """Fail any unanswered push, and return the server's final state if the server runs here.

        Shut down the links to the other clusters first, because this waits for the threads that use them.
        """
        self._loop.stop()
        self._mailbox.wait()
        self.check()
        return self._server_state()

    def close(self) -> None:
        """End the background work on all ranks of this cluster. Not collective."""
        self._loop.close()

    def check(self) -> None:
        """Raise the exception that has ended this rank's background work, if any. Not collective."""
        if self._loop.error is not None:
            raise self._loop.error

    def _server_state(self) -> ServerState | None:
        return None

    def _after_round(self) -> float | None:
        return None


class SyncerHost(SyncerClient):
    """Runs the parameter server for all clusters, and hands it this cluster's pushes directly.

    `served`, `policy` and `pushed` are passed to `Syncer`.
    """

    def __init__(
        self,
        fabric: Fabric,
        fragments: Sequence[AsyncFragment],
        served: ServerState,
        policy: Policy,
        pushed: Mapping[int, int],
    ) -> None:
        pieces = [
            [(name, 0, 0) for name in fragment.vector.rails.vector.sizes]
            + [(name, start, size) for name, _, size, start in fragment.vector.pieces()]
            for fragment in fragments
        ]
        self._syncer = Syncer(
            served, pieces, policy, pushed, group=fabric.background, device=fragments[0].vector.device
        )
        self._waiting: dict[int, Future[SyncerAnswer]] = {}
        super().__init__(fabric, fragments, fabric.cluster)
        for peer in fabric.present:
            if peer != fabric.cluster:
                self._loop.start(self._serve(peer))

    def _push(self, push: Push, seed: int, healthy: bool) -> Task[SyncerAnswer]:
        if healthy and (codec := self._fragments[push.fragment].codec) is not None:
            codec.encode_chunks(self._group, state_reader(push.delta), seed)
            codec.finish(push.delta, decode=True)
        answer = self._offer(replace(push, step_s=self._group.cluster_broadcast(push.step_s)))
        yield answer
        return answer.result()

    def _leave(self) -> Task[None]:
        yield from ()
        self._syncer.leave(self._server, self._loop.now_s)

    def _server_state(self) -> ServerState:
        return self._syncer.served()

    def _offer(self, push: Push) -> Future[SyncerAnswer]:
        self._waiting[push.cluster] = Future()
        self._syncer.offer(push, self._loop.now_s)
        return self._waiting[push.cluster]

    def _after_round(self) -> float | None:
        """Apply the outer steps that are due, and return the time of the next one."""
        if self._waiting:
            for cluster, fragment in self._syncer.merge(self._loop.now_s):
                self._waiting.pop(cluster).set_result(self._syncer.answer(fragment))
        return self._syncer.next_deadline_s

    def _serve(self, peer: int) -> Task[None]:
        """Answer a cluster's pushes until it finishes training or its link fails."""
        try:
            while header := (yield from self._mailbox.receive_header(peer, _PUSH_FIELDS)):
                yield from self._answer(peer, _checked(header))
        except (ExchangeError, ValueError) as error:
            level = logging.INFO if isinstance(error, ExchangeError) else logging.WARNING
            log.log(level, "the parameter server disconnects cluster %s: %s", self._fabric.names[peer], error)
            # The peer then asks for a rendezvous, which restarts the server. Its push is sent again.
            self._mailbox.hang_up(peer, str(error))
        self._syncer.leave(peer, self._loop.now_s)

    def _answer(self, peer: int, header: list[float]) -> Task[None]:
        index, version, tokens, steps, step_s, read = header
        if index >= len(self._fragments):
            raise ValueError(f"corrupt message: the model has no fragment {index:g}")
        if version > self._syncer.versions[int(index)]:
            raise ValueError(f"corrupt message: fragment {index:g} has not reached version {version:g}")
        fragment = self._fragments[int(index)]
        if not tokens:
            delta = torch.zeros(fragment.vector.size, dtype=torch.float32)
        elif fragment.codec is None:
            delta = yield from self._mailbox.receive_state(peer, fragment.exact)
        else:
            delta = fragment.codec.decode_payload(self._group, (yield from self._mailbox.receive_part(peer)))
        replied = self._offer(
            Push(peer, int(index), int(version), tokens, int(steps), step_s, int(read), delta)
        )
        del delta  # the outer step frees the memory
        yield replied
        answer = replied.result()
        header = [answer.version, answer.fastest_step_s, *answer.counts.tolist()]
        yield from self._mailbox.send_state(peer, header, fragment.exact, answer.weights)


def _checked(header: list[float]) -> list[float]:
    """Return a header after checking that its numbers could be counts or times."""
    if not header or not all(math.isfinite(number) and 0 <= number < 2**53 for number in header):
        raise ValueError(f"corrupt message: invalid header {header}")
    return header
