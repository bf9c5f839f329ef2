"""Asynchronous sync through a parameter server: clusters train at their own speed.

The parameters are split into groups called fragments. Every H local steps, a cluster pushes a fragment's update to the
server and keeps training. The server replies with new global weights. The cluster adopts them and adds the local update
that it has made since the push. A cluster has at most one unanswered push. Compression, transfers and outer steps run
in the background, with each rank working on its own shard.

Two options deal with clusters of different speeds:

* Bounded staleness limits how many pushes a cluster may be ahead. Only with this option do clusters wait for replies.
* H can be proportional to a cluster's speed, so that all clusters push equally often (Liu et al., arXiv 2401.09135).

The options cannot be combined. A fast cluster stops pushing while it waits for a slow one at an evaluation. The slow
cluster would then get too many pushes ahead and block as well.

Clusters wait for each other only at the start, at evaluations, and for a final exact average. When a cluster is lost or
asks to join, they rendezvous at whatever steps they have reached. This cannot deadlock:

1. The cluster that notices finishes its step, closes all its links and enters the rendezvous.
2. The closed links wake every cluster that waits for a reply or at an evaluation, and those enter too.
3. All restart (`begin`) from the newest global weights plus the local updates that those weights lack. A push is
   therefore applied exactly once, or never if its cluster is lost first.
4. The server moves only if the cluster that hosts it is lost. The outer optimizer's state is then reset.

The same procedure follows a resume, because each cluster saves its checkpoint at a different moment.
"""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import torch

from moe_fragment.codecs import Codec
from moe_fragment.fabric import FAILED, Fabric, FleetError
from moe_fragment.sync.asynchronous.final import average_remaining
from moe_fragment.sync.asynchronous.push import AsyncFragment, PendingPush
from moe_fragment.sync.asynchronous.reconcile import ReconciledState, reconcile
from moe_fragment.sync.asynchronous.schedule import PushSchedule
from moe_fragment.sync.asynchronous.server import SyncerClient, SyncerHost
from moe_fragment.sync.asynchronous.syncer import Policy, Push, ServerState
from moe_fragment.sync.cluster_health import ClusterHealth, find_exclusions
from moe_fragment.sync.error_feedback import discard_corrupt_residual, relative_residual_norm
from moe_fragment.sync.magnitude import MAX_MAGNITUDE
from moe_fragment.sync.outer_optimizer import OuterState
from moe_fragment.sync.report import SyncReport
from moe_fragment.sync.sharded.rail_vector import RailVector
from moe_fragment.sync.state import Reader, StoredPiece
from moe_fragment.sync.update_check import Exclusion, Fault

_MAX_RENDEZVOUS_TRIES = 4


class AsynchronousSync:
    """Synchronizes weights through a parameter server without blocking training.

    All ranks of a cluster must call the methods together. `begin`, `barrier` and `after_step(last=True)` also wait for
    the other clusters.

    Args:
        vectors: the groups of parameters to sync. Together they cover the trunk and the fully replicated experts.
        every: the number of local steps between two updates that a cluster sends for the same group (DiLoCo's H).
        by_pace: whether to reduce `every` on slower clusters, so that they send updates as often as the fastest one.
        masters: returns this rank's flattened fp32 master weights.
        publish: copies updated master weights into the model.
        codec: compresses the updates sent to the server. The server replies with uncompressed fp32 weights.
        error_feedback: decay factor of the error-feedback residual; None disables error feedback.
        health: the cluster's health. Each cluster checks its own updates before it sends them, against its history.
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
        health: ClusterHealth | None = None,
    ) -> None:
        self._fabric: Fabric = vectors[0].fabric
        self._policy = policy
        self._schedule = PushSchedule(every, len(vectors))
        self._by_pace = by_pace
        self._masters = masters
        self._publish = publish
        self._health = health or ClusterHealth()
        # An optimizer that is not elementwise must get the same vectors in any layout.
        options: dict[str, Any] = {"on_gateways": not policy.outer.is_elementwise, "loads": Counter()}
        self._fragments = [
            AsyncFragment(vector, masters(), codec, error_feedback, **options) for vector in vectors
        ]
        self._work = max((each.vector for each in self._fragments), key=lambda vector: vector.size).empty()
        """Holds a pseudo-gradient until the server has replied or stopped."""
        self._client: SyncerClient | None = None
        self._served: ServerState | None = None
        """The server's state while it is stopped or being saved; None on clusters that do not host it."""
        self._pushed: PendingPush | None = None
        self._left = False
        self.ended = False
        """Whether the final average of the run has completed."""
        self._pushes = 0

    def begin(self, step: int, *, last: bool = False) -> None:
        """Start or resume asynchronous training from the newest global weights that any cluster has.

        This waits for the other clusters and then restarts the parameter server. `last` means that training has
        finished, so the server is not restarted.

        Raises:
            FleetError: the clusters could not exchange the weights.
        """
        fabric = self._fabric
        for _ in range(_MAX_RENDEZVOUS_TRIES):
            with fabric.commit_scope(step, apart=True) as scope:
                self._stop_messaging()
                held = self._latest_global_weights()
                newest = reconcile(fabric, self._fragments, held, step=step, serves=self._served is not None)
                verdict = scope.vote()
            if verdict.outcome != FAILED:
                self._rebase(newest)
                # A vote that was resolved by a new rendezvous makes all clusters repeat this.
                if not fabric.has_new_quorum:
                    break
        else:
            raise FleetError(
                "the clusters could not exchange the newest global weights to continue asynchronous training: "
                f"{fabric.failure or 'the exchange failed on another rank or cluster'}; "
                "check the links with `moe-fragment doctor` and restart the run"
            )
        if not last:
            self._start_messaging(newest)
        self._schedule.restart(step)

    def _stop_messaging(self) -> None:
        """End the background work, including the parameter server if it runs here. The links must already be closed."""
        if self._client is not None:
            self._served = self._client.stop()
            self._client = None

    def _start_messaging(self, newest: ReconciledState) -> None:
        """Connect to the parameter server, or start it if it runs here."""
        self._left = False
        if self._served is None:
            self._client = SyncerClient(self._fabric, self._fragments, newest.host)
            return
        pushed = {cluster: self._schedule.pushes_until(step) for cluster, step in newest.steps.items()}
        self._client = SyncerHost(self._fabric, self._fragments, self._served, self._policy, pushed)
        self._served = None

    def close(self) -> None:
        """End the background work of all ranks in this cluster, if training stops early. Not collective."""
        if self._client is not None:
            self._client.close()

    def _latest_global_weights(self) -> list[tuple[torch.Tensor, torch.Tensor]]:
        """Return (weights, counts) for each fragment, using the newest global weights that this cluster has.

        `counts[c]` is the number of cluster c's sequences that those weights were trained on.
        """
        if self._served is not None:
            return list(zip(self._served.weights, self._served.counts, strict=True))
        held = [(fragment.base, fragment.counts) for fragment in self._fragments]
        pushed = self._pushed
        if pushed is not None and pushed.answer is not None and pushed.answer.exception() is None:
            answer = pushed.answer.result()
            held[pushed.fragment] = answer.weights, answer.counts
        return held

    def _rebase(self, newest: ReconciledState) -> None:
        """Set the local weights to the global weights in `newest` plus any local updates not yet included in them."""
        masters = self._masters()
        copies = newest.copies
        counts_FC = newest.counts_FC
        for index, fragment in enumerate(self._fragments):
            pushed = self._pushed if self._pushed and self._pushed.fragment == index else None
            fragment.rebase(copies[index], counts_FC[index], pushed, masters)
        self._publish()
        self._pushed = None
        if self._fabric.cluster == newest.host:
            states = [OuterState() for _ in copies] if self._served is None else self._served.optimizer_states
            self._served = ServerState(copies, states, list(counts_FC))
        else:
            self._served = None

    def barrier(self, step: int, *, last: bool = False) -> bool:
        """Wait until all clusters reach `step`.

        Set `last` at the end of training, to tell the parameter server that this cluster will send no more updates.

        Returns:
            True on success. False if a cluster joined or left; all clusters must then call `begin` and try again.
        """
        if self._fabric.needs_rendezvous:
            return False
        if last and not self._left and self._client is not None:
            self._left = True
            self._client.leave()
        started_s = time.monotonic()
        try:
            self._fabric.gather(f"{'end' if last else 'evaluation'} at step {step}", None)
        except FleetError:
            self._fabric.request_rendezvous()
            return False
        self._schedule.exclude(time.monotonic() - started_s)
        return True

    def merged_positions(self) -> list[int]:
        """Return, for each cluster, how many of its training sequences have contributed to the global weights."""
        return torch.stack([fragment.counts for fragment in self._fragments]).amax(0).tolist()

    def merged_positions_by_part(self) -> list[list[int]]:
        """Like `merged_positions`, for each fragment."""
        return [fragment.counts.tolist() for fragment in self._fragments]

    def discard_local_progress(self) -> None:
        """Set the model to the global weights. No push may be unanswered."""
        for fragment in self._fragments:
            fragment.discard_local_progress(self._masters())
        self._publish()

    def discard_local_updates(self) -> None:
        """Reset the local weights to the last global weights that this cluster received.

        Call this before `begin` when the cluster rejoins the fleet. The discarded updates never reached the other
        clusters, so the data that produced them is read again.
        """
        self._pushed = self._served = None
        for fragment in self._fragments:
            fragment.discard_local_progress(self._masters())

    def _restore_if_left_out(self, reports: Sequence[SyncReport]) -> None:
        if any(self._fabric.cluster in report.poisoned for report in reports):
            self.discard_local_progress()
            self._health.record_restore()

    def after_step(
        self, step: int, tokens: float, *, read: int | None = None, last: bool = False
    ) -> list[SyncReport]:
        """Exchange updates with the parameter server after a training step.

        New global weights from the server are applied if they have arrived. Then the local update of the next scheduled
        fragment (a group of parameters) is sent, unless the previous update is still unanswered.

        Args:
            step: the local step that just finished, counted from 1.
            tokens: the number of target tokens that the cluster trained on in that step. Equal on all its ranks.
            read: the number of sequences that the cluster has read so far; defaults to `step`.
            last: whether all clusters have finished training. If so, their remaining updates are averaged instead.

        Raises:
            FleetError: the clusters could not exchange their weights at the end of training.
        """
        if self._client is not None:
            self._client.check()
        self._schedule.after_step(step)
        self.ended = self.ended and last
        for fragment in self._fragments:
            fragment.tokens += tokens
            fragment.steps += 1
            fragment.history.rate_sum += self._health.learning_rate
        if last:
            return self._finish(step)
        reports = []
        if self._pushed is not None:
            must_wait = self._policy.staleness is not None and bool(self._schedule.due)
            if must_wait or self._is_answered():
                reports += self._apply_reply(step)
                self._restore_if_left_out(reports)
        if self._pushed is None and self._schedule.due:
            self._push(self._schedule.due.popleft(), step, step if read is None else read)
        return reports

    def _is_answered(self) -> bool:
        assert self._pushed is not None
        answer = self._pushed.answer
        return bool(self._fabric.cluster_min(int(answer is None or answer.done())))

    def _push(self, index: int, step: int, read: int) -> None:
        fragment = self._fragments[index]
        fabric = self._fabric
        assert self._client is not None, "call begin() before the first step"
        delta = self._work[: fragment.vector.size]
        captured, square = fragment.capture(self._masters(), delta)
        discard_corrupt_residual(fragment.feedback)
        update = fragment.history.measure(fabric, [square, 0.0], fragment.vector.size)
        exclusions = find_exclusions(
            {fabric.cluster: self._health.report(fragment.tokens, [update])},
            [[fabric.cluster]],
            has_peers=len(fabric.contributing) > 1,
        )
        self._health.record_verdict(fabric.cluster, exclusions)
        healthy = not exclusions
        if healthy:
            fragment.history.accept([update])
        else:
            delta.zero_()
        tokens = fragment.tokens if healthy else 0.0
        push = Push(
            fabric.cluster,
            index,
            fragment.version,
            tokens,
            fragment.steps,
            self._schedule.step_s,
            read if tokens else int(fragment.counts[fabric.cluster]),
            delta,
        )
        answer = self._client.push(push, self._pushes * fabric.clusters + fabric.cluster, healthy=healthy)
        self._pushed = PendingPush(
            index,
            healthy,
            tokens,
            fragment.steps,
            captured,
            answer,
            square,
            step,
            fragment.history.rate_sum,
            exclusions,
        )
        self._pushes += 1
        fragment.push_weight = push.weight or fragment.push_weight
        fragment.history.rate_sum = 0.0
        fragment.tokens = 0.0
        fragment.steps = 0

    def _apply_reply(self, step: int) -> list[SyncReport]:
        """Wait for new global weights from the parameter server, and apply them to the model.

        If the transfer fails, ask all clusters to reconnect after this step.
        """
        pushed = self._pushed
        assert pushed is not None
        assert pushed.answer is not None, "call begin() after restore()"
        fragment = self._fragments[pushed.fragment]
        fabric = self._fabric
        with fabric.clock.waiting():
            failed = pushed.answer.exception() is not None
        if failed:
            fabric.request_rendezvous()
            return []
        self._pushed = None
        answer = pushed.answer.result()
        behind = max(0, answer.version - fragment.version - 1)
        pace = 0.0 if fabric.local_rank else min(1.0, answer.fastest_step_s / self._schedule.step_s)
        numbers = torch.tensor([*fragment.adopt(answer, pushed, self._masters()), pace], dtype=torch.float64)
        self._publish()
        distance, norm, lost, changed, pace = fabric.cluster_sum(numbers).tolist()
        if self._by_pace and pace:
            self._schedule.scale(pace)
        exclusions = pushed.exclusions
        if not norm <= MAX_MAGNITUDE**2:
            detail = "the parameter server has sent it corrupt global weights"
            exclusions = [Exclusion(fabric.cluster, Fault.STATE, self._health.earlier, detail)]
            self._health.record_fault(Fault.STATE)
        report = SyncReport(
            step,
            pushed.fragment,
            "merged",
            distance=math.sqrt(distance / norm) if norm else 0.0,
            error_feedback_norm=relative_residual_norm(fragment.feedback, lost, changed),
            behind=behind,
            contributors=(fabric.cluster,) if pushed.tokens else (),
            captured=pushed.step,
        )
        return [report.without(exclusions)]

    def _finish(self, step: int) -> list[SyncReport]:
        """Run the final sync: average, without compression, all updates that the parameter server has not applied."""
        self.begin(step, last=True)
        reports = [self._finish_fragment(index, step) for index in range(len(self._fragments))]
        self._restore_if_left_out(reports)
        self.ended = all(report.outcome != "failed" for report in reports)
        return reports

    def _finish_fragment(self, index: int, step: int) -> SyncReport:
        fragment = self._fragments[index]
        delta = self._work[: fragment.vector.size]
        report = average_remaining(fragment, self._masters(), delta, self._health, index=index, step=step)
        if report.outcome != "failed":
            if self._served is not None:
                self._served.weights[index] = fragment.base
            self._publish()
        return report

    def state(self) -> Iterator[StoredPiece]:
        """Yield the tensors that this rank saves in a checkpoint. Call `metadata` first. Not collective.

        If the parameter server runs on this cluster, the tensors include the snapshot of it that `metadata` took.
        """
        for index, fragment in enumerate(self._fragments):
            yield from fragment.state(
                self._pushed if self._pushed and self._pushed.fragment == index else None
            )
            if self._served is not None:
                yield from self._served.state(index, fragment.vector)
        if self._client is not None:
            self._served = None

    def metadata(self) -> dict[str, Any]:
        """Return the JSON-serializable part of the sync state, for a checkpoint.

        The result is the same on all ranks. Its `counts` list holds a dict of tables in which entry [f][c] is the
        number of cluster c's sequences that fragment f was trained on:

        * `own`: for this cluster's copy of the global weights.
        * `served`: for the parameter server's copy, if the server runs on this cluster.

        In checkpoints from early releases, the tables count updates sent to the server instead of sequences.
        """
        counts = {"own": [fragment.counts.tolist() for fragment in self._fragments]}
        if self._client is not None:
            self._served = self._client.snapshot()
        if self._served is not None:
            counts["served"] = [counts_C.tolist() for counts_C in self._served.counts]
        return {
            "pushes": self._pushes,
            "ended": self.ended,
            "fragments": [fragment.metadata() for fragment in self._fragments],
            "outstanding": None if self._pushed is None else self._pushed.metadata(),
            "counts": [counts],
            "served_state": self._served and [state.metadata() for state in self._served.optimizer_states],
        }

    def restore(self, read: Reader, numbers: Mapping[str, Any], *, holds: Callable[[str, str], bool]) -> None:
        """Restore the sync state from a checkpoint.

        The checkpoint may have been saved with a different number or arrangement of ranks. This call does not
        communicate. Call `begin` afterwards to agree on the global weights with the other clusters.

        Args:
            read: reads the tensors that `state()` yielded.
            numbers: the saved result of `metadata()`.
            holds: `holds(kind, name)` returns whether the checkpoint has one kind of state, such as outer momentum, for
                the parameter `name`.
        """
        self._pushes = numbers["pushes"]
        self.ended = numbers["ended"]
        self._pushed = None
        local_FC = _saved_counts(numbers["counts"], "own")
        for index, fragment in enumerate(self._fragments):
            outstanding = numbers["outstanding"]
            if outstanding is not None and outstanding["fragment"] != index:
                outstanding = None
            pushed = fragment.restore(read, numbers["fragments"][index], local_FC[index], outstanding)
            self._pushed = pushed or self._pushed
        vectors = [fragment.vector for fragment in self._fragments]
        self._served = ServerState.restore(
            vectors,
            read,
            holds,
            lambda: _saved_counts(numbers["counts"], "served"),
            numbers.get("served_state"),
        )

    def describe_reset(self) -> str:
        """Return a warning if another outer optimizer has saved the state that `restore` has loaded."""
        states = self._served.optimizer_states if self._served is not None else ()
        return max((state.describe_reset(self._policy.outer) for state in states), default="")

    # Released names.
    come_together = barrier
    read_by = merged_positions
    forget = discard_local_updates
    numbers = metadata


def _saved_counts(saved: Sequence[Mapping[str, Any] | None], key: str) -> torch.Tensor:
    """Return the table `key` of a checkpoint's `counts`; see `AsynchronousSync.metadata`.

    Version 0.1 ran one server per rail, and saved a dict for each gateway and None for each other rank. The result is
    then the elementwise minimum, so that no update is lost.
    """
    return torch.tensor([tables[key] for tables in saved if tables is not None]).amin(0)
