"""Asynchronous strategies: clusters push when they are ready, and train on whatever the others do.

A cluster pushes a fragment every H of its own steps, and goes on; when the answer comes, its base becomes the new
global copy, and its weights that copy plus what it has trained since the push. Nothing waits for the slowest: a
cluster whose last push is not answered yet keeps training, and pushes as soon as it is (a parameter server with a
bound on staleness makes it wait then). See `Syncer` for what is merged when.

H may be in proportion to a cluster's pace (Liu et al., arXiv 2401.09135), which it compares with the fastest's, told by
the syncer: what a slow one pushes is then as fresh as the others'. Not with a bound on staleness, which counts pushes:
a fast cluster that waits at an evaluation would hold the slow one back that it waits for.

Clusters wait for each other at the beginning, for evaluations, and at the end, where what has not been pushed is
averaged exactly and all copies are equal again. They meet when one is lost or waits to be let in, whatever steps they
are at:

1. Whoever notices it ends its step, closes its links, those for mail too, and comes to the meeting.
2. By that all notice it who wait for an answer, or for the others at an evaluation, and come as well.
3. All begin anew (`begin`) from the newest global copy that anybody has. Own weights become that copy plus what has
   been trained since the last push that it has in it. So a push counts once or, if its cluster is lost before, never.
4. Whoever has served the copies goes on; if it is gone another cluster does, without the momentum that they had there.

The same follows a start from checkpoints, each of which is of a moment of its own.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import torch

from moe_fragment.codecs import Codec, ErrorFeedback
from moe_fragment.fabric import FAILED, OK, Fabric, FleetError
from moe_fragment.fabric.async_messages import Mailbox
from moe_fragment.fabric.collectives import all_reduce
from moe_fragment.sync.async_push import Pushed, PushedFragment
from moe_fragment.sync.async_reconcile import Newest, newest_copies
from moe_fragment.sync.async_server import SyncerAnswer, SyncerHost, pack_push, unpack_answer
from moe_fragment.sync.async_server_state import Served
from moe_fragment.sync.async_syncer import Policy, Push, Syncer
from moe_fragment.sync.error_feedback import norm_owed, settle
from moe_fragment.sync.norms import square_norm
from moe_fragment.sync.rail_vector import RailVector
from moe_fragment.sync.report import SyncReport
from moe_fragment.sync.state import Reader, StoredPiece

_ATTEMPTS = 4
"""To begin together, before it is given up."""


class AsynchronousSync:
    """Merges copies without waiting; every method is collective over the cluster, `begin` and the last step over the
    fleet.

    Args:
        vectors: the fragments; together the trunk, and the experts that all clusters hold.
        policy: what is merged when.
        every: H, own steps between two pushes of a fragment.
        by_pace: that is the fastest cluster's; the others' is less, so that all push equally often.
        masters: gives this rank's flat fp32 master weights.
        publish: hands changed master weights to the model.
        codec: of pushes; answers are fp32.
        error_feedback: decay of what the codec lost, None for none.
    """

    def __init__(
        self,
        vectors: Sequence[RailVector],
        policy: Policy,
        *,
        every: int,
        by_pace: bool = False,
        masters: Callable[[], list[torch.Tensor]],
        publish: Callable[[], None],
        codec: Codec,
        error_feedback: float | None = None,
    ) -> None:
        self._fabric: Fabric = vectors[0].fabric
        self._policy = policy
        self._every = self._own_every = every
        self._by_pace = by_pace
        self._masters = masters
        self._publish = publish
        self._codec = codec
        self._fragments = [PushedFragment(vector, masters(), error_feedback) for vector in vectors]
        self._thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="push")
        self._mailbox: Mailbox | None = None
        self._server = 0
        """The cluster whose gateways host the syncer."""
        self._host: SyncerHost | None = None
        self._served: Served | None = None
        """What this gateway serves, where it has no `_host` that has it; None if another cluster does."""
        self._pushed: Pushed | None = None
        self._due: list[int] = []
        self._next = [0] * len(vectors)
        """The step after which each fragment is due next."""
        self._left = False
        self.ended = False
        """Whether the last merge of the run is done."""
        self._pushes = 0
        self._step_s, self._last_s = 0.0, time.monotonic()

    # -- meetings ----------------------------------------------------------------------------------------------

    def begin(self, step: int, *, last: bool = False) -> None:
        """Meet the other clusters, wherever they are, and go on from the same copies as they.

        Args:
            step: that this cluster is at.
            last: nobody is to push any more.

        Raises:
            FleetError: the clusters could not meet.
        """
        fabric = self._fabric
        for _ in range(_ATTEMPTS):
            with fabric.meeting(step, apart=True) as meeting:
                self._end_mail()
                newest = newest_copies(fabric, self._held(), step=step, serves=self._served is not None)
                verdict = meeting.decide()
            if verdict.outcome != FAILED:
                self._go_on_from(newest)
                if not fabric.has_met:  # else one has heard that at a meeting, after which all begin again
                    break
        else:
            raise FleetError(f"the clusters could not begin together: {fabric.failure}")
        if not last:
            self._begin_mail(newest.steps)
        every, parts = self._own_every, len(self._fragments)
        self._next = [step + 1 + ((at + 1) * every // parts - step - 1) % every for at in range(parts)]
        self._last_s = time.monotonic()

    def _end_mail(self) -> None:
        """Let all end that used the links of the last meeting, which are closed."""
        if self._host is not None:
            self._served, self._host = self._host.end(), None
        self._thread.submit(int).result()

    def _begin_mail(self, steps: Mapping[int, int]) -> None:
        """Serve clusters that are at these steps, or be served."""
        fabric = self._fabric
        self._left = False
        if fabric.is_gateway:
            self._mailbox = fabric.mailbox()
        if self._served is not None:
            assert self._mailbox is not None
            pieces = [[(name, at, size) for name, _, size, at in f.vector.pieces()] for f in self._fragments]
            pushed = {cluster: step * len(pieces) // self._every for cluster, step in steps.items()}
            syncer = Syncer(self._served, pieces, self._policy, pushed)
            peers = [cluster for cluster in fabric.present if cluster != fabric.cluster]
            self._host, self._served = SyncerHost(syncer, self._mailbox, self._codec, peers), None

    def _held(self) -> list[tuple[torch.Tensor, torch.Tensor]]:
        """The newest copy of each fragment on this gateway, and its counts."""
        if self._served is not None:
            return list(zip(self._served.weights, self._served.counts, strict=True))
        held = [(fragment.base, fragment.counts) for fragment in self._fragments]
        pushed = self._pushed
        if pushed is not None and pushed.answer is not None and pushed.answer.exception() is None:
            answer = pushed.answer.result()
            held[pushed.fragment] = answer.weights, answer.counts
        return held

    def _go_on_from(self, newest: Newest) -> None:
        """Take copies that all clusters have now, and take back a push that is not in them."""
        masters, copies, counts_FC = self._masters(), newest.copies, newest.counts_FC
        for index, fragment in enumerate(self._fragments):
            own = fragment.vector.collect(masters)
            pushed = self._pushed if self._pushed and self._pushed.fragment == index else None
            since = fragment.trained_since(own, pushed, counts_FC[index])
            fragment.vector.distribute(copies[index] + since, masters)
            fragment.base, fragment.counts, fragment.version = copies[index], counts_FC[index], 0
        self._publish()
        self._pushed = None
        self._server = newest.host
        if self._fabric.cluster == newest.host and self._fabric.is_gateway:
            velocities: list[torch.Tensor | None] = [None] * len(copies)
            if self._served is not None:
                velocities = self._served.velocities
            self._served = Served(copies, velocities, list(counts_FC))
        else:
            self._served = None

    def come_together(self, step: int, *, last: bool = False) -> bool:
        """Wait until all clusters are at the same step.

        Args:
            step: that this cluster is at.
            last: it pushes no more, and the syncer is not to wait for it.

        Returns:
            whether they are; else somebody has come or gone, and all begin again before they can be.
        """
        if self._fabric.must_meet:
            return False
        if last and not self._left:
            self._left = True
            if self._host is not None:
                self._host.leave(self._fabric.cluster)
            elif self._mailbox is not None:
                self._thread.submit(self._mailbox.send, self._server, torch.empty(0, dtype=torch.uint8))
        started_s = time.monotonic()
        try:
            self._fabric.gather(f"{'end' if last else 'evaluation'} at step {step}", None)
        except FleetError:
            self._fabric.meet_anew()
            return False
        self._last_s += time.monotonic() - started_s
        return True

    def read_by(self) -> list[int]:
        """How many sequences each cluster had read for what is in this one's copies; collective over the cluster."""
        counts_FC = torch.stack([fragment.counts for fragment in self._fragments])
        return self._fabric.share([int(read) for read in counts_FC.amax(0)])

    def forget(self) -> None:
        """Come back to clusters that have gone on. What was trained here since the own copies never reached them; it is
        trained again. Whoever serves copies has newer ones. `begin` follows.
        """
        self._pushed = self._served = None
        for fragment in self._fragments:
            fragment.tokens, fragment.steps = 0.0, 0
            fragment.vector.distribute(fragment.base, self._masters())

    # -- steps -------------------------------------------------------------------------------------------------

    def after_step(
        self, step: int, tokens: float, *, read: int | None = None, last: bool = False
    ) -> list[SyncReport]:
        """Do what is due after this cluster's step `step`, counted from 1.

        Args:
            step: of this cluster; others may be elsewhere.
            tokens: loss-bearing tokens it trained on; the same on all its ranks.
            read: sequences that it has taken from its data so far; default one a step.
            last: the run ends here, and all are at the same step.

        Raises:
            FleetError: at the end the clusters could not meet.
        """
        now_s = time.monotonic()
        self._step_s += 0.2 * (now_s - self._last_s - self._step_s) if self._step_s else now_s - self._last_s
        self._last_s = now_s
        for index, fragment in enumerate(self._fragments):
            fragment.tokens += tokens
            fragment.steps += 1
            self.ended = self.ended and last
            if step >= self._next[index]:
                self._next[index] = step + self._own_every
                if index not in self._due:
                    self._due.append(index)
        if last:
            return self._finish(step)
        reports = []
        if self._pushed is not None:
            must = self._policy.staleness is not None and bool(self._due)
            if must or self._is_answered():
                reports += self._take(step)
        if self._pushed is None and self._due:
            self._push(self._due.pop(0), step if read is None else read)
        return reports

    def _is_answered(self) -> bool:
        assert self._pushed is not None
        answer = self._pushed.answer
        return bool(self._fabric.cluster_min(int(answer is None or answer.done())))

    def _push(self, index: int, read: int) -> None:
        fragment, fabric = self._fragments[index], self._fabric
        captured = fragment.vector.collect(self._masters())
        delta = fragment.base - captured
        healthy = bool(fabric.cluster_min(int(delta.isfinite().all())))
        if not healthy:
            delta = torch.zeros_like(delta)
        tokens = fragment.tokens if healthy else 0.0
        answer = None
        if fabric.is_gateway:
            push = Push(
                fabric.cluster, index, fragment.version, tokens, fragment.steps, self._step_s, read, delta
            )
            answer = self._submit(push, fragment.feedback if healthy else None)
        self._pushed = Pushed(index, healthy, tokens, fragment.steps, captured, answer)
        self._pushes += 1
        fragment.tokens, fragment.steps = 0.0, 0

    def _submit(self, push: Push, feedback: ErrorFeedback | None) -> Future[SyncerAnswer]:
        seed = self._pushes * self._fabric.clusters + self._fabric.cluster
        if feedback is not None:
            payload = feedback.encode(self._codec, push.delta, seed=seed)
        else:
            payload = self._codec.encode(push.delta, seed=seed)
        if self._host is not None:
            decoded = self._codec.decode(payload, push.delta.numel())
            return self._host.offer(Push(**{**vars(push), "delta": decoded}))
        return self._thread.submit(self._round_trip, pack_push(push, payload))

    def _round_trip(self, message: torch.Tensor) -> SyncerAnswer:
        assert self._mailbox is not None
        self._mailbox.send(self._server, message)
        return unpack_answer(self._mailbox.receive(self._server), self._fabric.clusters)

    def _take(self, step: int) -> list[SyncReport]:
        """Wait for the answer, and go on from it. If none comes, all clusters meet after this step."""
        pushed = self._pushed
        assert pushed is not None
        fragment, fabric = self._fragments[pushed.fragment], self._fabric
        with fabric.clock.waiting():
            arrived = fabric.cluster_min(int(pushed.answer is None or pushed.answer.exception() is None))
        if not arrived:
            fabric.meet_anew()
            return []
        self._pushed = None
        masters = self._masters()
        own = fragment.vector.collect(masters)
        square = torch.zeros(6, dtype=torch.float64)
        if pushed.answer is not None:
            answer = pushed.answer.result()
            since = own - pushed.captured if pushed.healthy else torch.zeros_like(own)
            square[0] = (answer.weights - pushed.captured).double().nan_to_num().square().sum()
            square[1] = square_norm(answer.weights)
            if fragment.feedback is not None and fragment.feedback.pending is not None:
                square[2] = square_norm(fragment.feedback.pending)
                square[3] = square_norm(fragment.base - pushed.captured)
            if fabric.local_rank == 0:
                square[5] = max(0, answer.version - fragment.version - 1)
            fragment.base, fragment.version, fragment.counts = answer.weights, answer.version, answer.counts
            own = answer.weights + since
            if fabric.local_rank == 0:
                square[4] = min(1.0, answer.quickest_s / self._step_s)
        settle(fragment.feedback, pushed.healthy)
        fragment.vector.distribute(own, masters)
        self._publish()
        distance, norm, lost, changed, pace, behind = fabric.cluster_sum(square).tolist()
        if self._by_pace and pace:
            self._own_every = max(1, round(self._every * pace))
        poisoned = [] if pushed.healthy else [fabric.cluster]
        report = SyncReport(
            step,
            pushed.fragment,
            "merged",
            distance=math.sqrt(distance / norm) if norm else 0.0,
            error_feedback_norm=norm_owed(fragment.feedback, lost, changed),
            poisoned=poisoned,
            behind=int(behind),
        )
        return [report]

    def _finish(self, step: int) -> list[SyncReport]:
        """Merge exactly what nobody has pushed, or not in time."""
        self.begin(step, last=True)
        reports = [self._finish_fragment(index, step) for index in range(len(self._fragments))]
        self.ended = all(report.outcome != "failed" for report in reports)
        return reports

    def _finish_fragment(self, index: int, step: int) -> SyncReport:
        fragment, fabric = self._fragments[index], self._fabric
        with fabric.meeting(step) as meeting:
            delta = fragment.base - fragment.vector.collect(self._masters())
            healthy = fabric.cluster_min(int(delta.isfinite().all()))
            tokens = fragment.tokens * healthy
            rows = meeting.decide(OK, [tokens, float(healthy)]).values_CV
            total = sum(row[0] for row in rows)
            mean = delta * (tokens / total) if tokens else torch.zeros_like(delta)
            if fabric.is_gateway:
                fabric.collective(all_reduce, mean, "trunk", meeting.present).wait()
            verdict = meeting.decide()
        weights = fragment.base - mean
        if verdict.outcome == FAILED:
            return SyncReport(
                step, index, "failed", reason=str(fabric.failure or "another cluster's transfer failed")
            )
        fragment.base, fragment.tokens, fragment.steps = weights, 0.0, 0
        if self._served is not None:
            self._served.weights[index] = weights
        fragment.vector.distribute(weights, self._masters())
        self._publish()
        poisoned = [cluster for cluster in fabric.present if not rows[cluster][1]]
        return SyncReport(step, index, "merged", poisoned=poisoned)

    # -- state -------------------------------------------------------------------------------------------------

    def state(self) -> Iterator[StoredPiece]:
        """What a checkpoint must hold of this gateway; `numbers` is called just before."""
        for index, fragment in enumerate(self._fragments):
            yield from fragment.state(
                self._pushed if self._pushed and self._pushed.fragment == index else None
            )
            if self._served is not None:
                yield from self._served.state(index, fragment.vector)
        if self._host is not None:
            self._served = None

    def numbers(self) -> dict[str, Any]:
        """The rest of the state, for JSON; collective over the cluster, and the same on all its ranks.

        `counts` has, by local rank (None where that is no gateway), int [F, C] of its bases and, on the syncer's host,
        of the served copies. (The first packages counted pushes, not sequences.)
        """
        counts: dict[str, Any] | None = None
        if self._fabric.is_gateway:
            counts = {"own": [fragment.counts.tolist() for fragment in self._fragments]}
        if self._host is not None:
            self._served = self._host.snapshot()
        if counts is not None and self._served is not None:
            counts["served"] = [counts_C.tolist() for counts_C in self._served.counts]
        return {
            "pushes": self._pushes,
            "ended": self.ended,
            "fragments": [
                {"tokens": fragment.tokens, "steps": fragment.steps} for fragment in self._fragments
            ],
            "outstanding": None if self._pushed is None else self._pushed.numbers(),
            "counts": self._fabric.cluster_gather(counts),
        }

    def restore(self, read: Reader, numbers: Mapping[str, Any], *, holds: Callable[[str, str], bool]) -> None:
        """Inverse of `state` and `numbers`, from whatever layout wrote them; `begin` follows. No collective.

        Args:
            read: of this cluster's checkpoint.
            numbers: of it.
            holds: whether the checkpoint has anything of a kind of a parameter.
        """
        self._pushes, self.ended = numbers["pushes"], numbers["ended"]
        own_FC = self._stored(numbers["counts"], "own")
        for index, fragment in enumerate(self._fragments):
            outstanding = numbers["outstanding"]
            if outstanding is not None and outstanding["fragment"] != index:
                outstanding = None
            pushed = fragment.restore(read, numbers["fragments"][index], own_FC[index], outstanding)
            self._pushed = pushed or self._pushed
        if self._fabric.is_gateway:
            vectors = [fragment.vector for fragment in self._fragments]
            self._served = Served.restore(
                vectors, read, holds, lambda: self._stored(numbers["counts"], "served")
            )

    def _stored(self, ranks: Sequence[Mapping[str, Any] | None], what: str) -> torch.Tensor:
        """This rank's counts, int64 [F, C]; from another layout, what all gateways have."""
        fabric = self._fabric
        own = ranks[fabric.local_rank] if len(ranks) == fabric.local_ranks else None
        held = [own] if own is not None else [rank for rank in ranks if rank is not None]
        return torch.tensor([rank[what] for rank in held]).amin(0)
