"""DiLoCo, Streaming DiLoCo and local SGD.

Clusters take H local steps, and then an outer step combines their weights. The three methods differ only in their
outer-step settings and in the number of fragments that the model is split into.

Each rank stores the global weights of its own shard. A pseudo-gradient is the global minus the local fp32 weights. In
an outer step, the clusters average their compressed pseudo-gradients for one fragment. The outer optimizer then updates
the global weights. Finally, the local weights are interpolated towards the global weights (arXiv 2501.18512, algorithm
2).

The clusters check in with each other twice per outer step. Before the transfer, they confirm which clusters are
present. Each reports its token count, its health and its pseudo-gradient's norm. A cluster whose pseudo-gradient is
implausible is left out, and returns to the global weights (see `update_check`). After the transfer, the clusters
confirm that the data arrived everywhere, so that either all apply the update or none does. A failed outer step changes
no weights, momentum or error-feedback residual. It is retried after the next training step.

Encoding, transfer, decoding and the checksum can overlap with training, in a background thread and on a separate rail.
The sync schedule depends only on the fleet's step number. Only one fragment is transferred at a time, and other
fragments that are due wait in a queue.

One work buffer holds the pseudo-gradient and then the mean. The global weights and momentum are updated in place, and
only after the vote.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import torch

from moe_fragment.codecs import Codec
from moe_fragment.fabric import FAILED, OK, CommitScope, Fabric, FleetError
from moe_fragment.settings.fragments import check_overlap
from moe_fragment.sync.cluster_health import ClusterHealth, HealthReport, find_exclusions
from moe_fragment.sync.diloco_state import DiLoCoFragment, InFlight, Rounds
from moe_fragment.sync.divergence_guard import Guard
from moe_fragment.sync.error_feedback import discard_corrupt_residual, settle_residual
from moe_fragment.sync.outer_average import AVERAGE, OuterAverage
from moe_fragment.sync.outer_result import OuterResult, summarize_mean
from moe_fragment.sync.report import SyncReport
from moe_fragment.sync.sharded.compressed_mean import CompressedMean
from moe_fragment.sync.sharded.device import compute_device
from moe_fragment.sync.sharded.exact_sum import ExactSum
from moe_fragment.sync.sharded.rail_vector import RailVector
from moe_fragment.sync.sharded.vector import ShardedVector
from moe_fragment.sync.state import Reader, StoredPiece
from moe_fragment.sync.update_check import Fault, UpdateHistory, UpdateNorms


class ParameterSync:
    """Runs DiLoCo's outer steps for a group of replicated parameters.

    Unless noted otherwise, methods are collective over the fleet.

    Args:
        vectors: the parameters, as one vector per Streaming DiLoCo fragment. A cluster without these parameters passes
            empty vectors. It still takes part in deciding whether to apply each outer step.
        masters: returns this rank's flattened fp32 master weights.
        publish: copies updated master weights into the model.
        codec: compresses pseudo-gradients; None gives exact means.
        error_feedback: decay factor of the error-feedback residual; None disables error feedback.
        guard: optional limits on the divergence between replicas.
        among: indices of the clusters that hold a replica; None means all.
        gradients: returns the running means of the gradients, in the layout of `masters`. Only some codecs need them.
        health: the cluster's health, which all its groups of parameters share.
    """

    def __init__(
        self,
        vectors: Sequence[RailVector],
        rounds: Rounds,
        *,
        masters: Callable[[], list[torch.Tensor]],
        publish: Callable[[], None],
        codec: Codec | None = None,
        error_feedback: float | None = None,
        guard: Guard | None = None,
        among: tuple[int, ...] | None = None,
        gradients: Callable[[], list[torch.Tensor]] | None = None,
        health: ClusterHealth | None = None,
    ) -> None:
        check_overlap(rounds.overlap, rounds.every, len(vectors))
        self._fabric: Fabric = vectors[0].fabric
        self._rounds = rounds
        self._masters = masters
        self._publish = publish
        self._codec = None if codec is None or codec.lossless else codec
        self._gradients = gradients if codec is not None and codec.values.uses_gradient else None
        self._guard = guard
        self._health = health or ClusterHealth()
        self.among = among if among is not None else self._fabric.all_clusters
        self.every = rounds.every
        """The current sync interval H in steps, which the divergence guard may have shortened."""
        self._shortened_at = 0
        device = compute_device(masters(), codec)
        # A custom optimizer need not be elementwise, so it must get the same vectors on all clusters.
        options: dict[str, Any] = {"on_gateways": rounds.outer.overrides_step, "loads": Counter()}
        everywhere = self.among == self._fabric.all_clusters
        self.fragments = [
            DiLoCoFragment(
                ExactSum(ShardedVector(vector, device, **options), everywhere=everywhere)
                if self._codec is None
                else CompressedMean(
                    vector, device, self._codec, error_feedback, requantize=rounds.requantize, **options
                ),
                masters(),
                everywhere=everywhere,
            )
            for vector in vectors
        ]
        self._work = max(
            (fragment.vector for fragment in self.fragments), key=lambda vector: vector.size
        ).empty()
        self.before_meeting: Callable[[], None] = lambda: None
        """Hook that runs before an outer step can change the global weights."""
        self._pending: InFlight | None = None
        self._held: tuple[InFlight, OuterResult] | None = None
        self._holds = False
        self._measured: dict[int, UpdateNorms] = {}
        """The index of the fragment whose current pseudo-gradient is already in the work buffer, with its norms."""
        self._masters_changed = False

    @property
    def configured_every(self) -> int:
        """The sync interval before any change by the divergence guard."""
        return self._rounds.every

    @property
    def ended(self) -> bool:
        """Whether every fragment has completed the final outer step of the run."""
        return all(fragment.ended for fragment in self.fragments)

    @property
    def in_flight(self) -> bool:
        """Whether an overlapped outer step has started but not finished. Equal on all clusters."""
        return self._pending is not None

    def after_step(self, step: int, tokens: float, *, last: bool = False) -> list[SyncReport]:
        """Start and finish the DiLoCo outer steps that are due after training step `step`, counted from 1.

        Args:
            tokens: number of tokens in the cluster's loss in this step, equal on all its ranks.
            last: whether training has ended. If True, every fragment is synced, and the global weights replace the
                local weights. Calling again retries the fragments whose sync failed.

        Raises:
            FleetError: the rendezvous failed, or the clusters' global weights differ.
        """
        self.advance(step, tokens, last=last)
        reports = self.run_due(step, last=last)
        if any(self._fabric.cluster in report.poisoned for report in reports):
            self.discard_local_progress()
            self._health.record_restore()
        return reports

    def advance(self, step: int, tokens: float, *, last: bool) -> None:
        """Do the first half of `after_step`: count the step, and queue the fragments that are due. Not collective."""
        self._measured = {}
        for index, fragment in enumerate(self.fragments):
            fragment.tokens += tokens
            fragment.history.rate_sum += self._health.learning_rate
            fragment.ended = fragment.ended and last
            offset = (index + 1) * self.every // len(self.fragments) - self._rounds.overlap
            if (step - offset) % self.every == 0 and not fragment.owed_since:
                fragment.owed_since = step

    def run_due(
        self, step: int, *, last: bool, later: Sequence[ParameterSync] = (), hold: bool = False
    ) -> list[SyncReport]:
        """Run the outer steps that `advance` has queued. A cluster that was left out must then discard its progress.

        `later` are the groups that sync after this one. Their updates are checked too, so that a cluster that is bad in
        one group is left out of all.

        With `hold`, a successful outer step is neither applied nor reported until `release`. This needs a single
        fragment and no overlap, because the mean stays in the work buffer.
        """
        self._holds = hold
        reports = []
        if self._pending is not None and (step >= self._pending.due or last):
            reports += self._finish(step)
        while self._pending is None and not last and (due := self._next_due(step)) is not None:
            reports += self._start(due, step, later)
        if last:
            for index, fragment in enumerate(self.fragments):
                if not fragment.ended:
                    reports += self._start(index, step, later, last=True)
        self._publish_changes()
        return reports

    @property
    def held_clusters(self) -> set[int] | None:
        """The clusters that took part in the outer step that `run_due` holds, or None if there is none."""
        return None if self._held is None else set(self._held[0].weights)

    def release(self, step: int, failure: str) -> list[SyncReport]:
        """Apply the outer step that `run_due` holds, if any. With a `failure`, retry it after the next step instead."""
        if self._held is None:
            return []
        pending, result = self._held
        self._held = None
        if failure:
            return [self._abandon(pending, step, failure)]
        report = self._apply(self.fragments[pending.fragment], pending, result, step)
        self._publish_changes()
        return [report]

    def _publish_changes(self) -> None:
        if self._masters_changed:
            self._publish()
            self._masters_changed = False

    def discard_local_progress(self) -> None:
        """Set the local weights of all fragments to the global weights. Collective over the cluster."""
        for fragment in self.fragments:
            fragment.discard_local_progress(self._masters())
        self._publish()

    def _next_due(self, step: int) -> int | None:
        """Return the index of the fragment whose outer step is most overdue, if any."""
        due = [
            (fragment.owed_since, index)
            for index, fragment in enumerate(self.fragments)
            if fragment.owed_since and fragment.not_before <= step
        ]
        return min(due)[1] if due else None

    def measure_next(self, step: int, *, last: bool) -> UpdateNorms:
        """Compute the pseudo-gradient that `run_due` will send first, and return its norms; zeros if there is none.

        Collective over the cluster.
        """
        unfinished = (index for index, fragment in enumerate(self.fragments) if not fragment.ended)
        index = next(unfinished, None) if last else self._next_due(step)
        return UpdateNorms() if index is None or self.in_flight else self._measure(index)

    def _measure(self, index: int) -> UpdateNorms:
        """Put a fragment's pseudo-gradient into the work buffer unless it is there, and return its norms."""
        if index not in self._measured:
            fragment = self.fragments[index]
            squares = fragment.pseudo_gradient(self._masters(), self._work[: fragment.vector.size])
            self._measured = {index: fragment.history.measure(self._fabric, squares, fragment.vector.size)}
        return self._measured[index]

    def _start(
        self, index: int, step: int, later: Sequence[ParameterSync], *, last: bool = False
    ) -> list[SyncReport]:
        """Start a DiLoCo outer step for the model fragment `index`.

        The clusters first exchange their token counts and the norms of their pseudo-gradients and global weights. Then
        they send the pseudo-gradients. If that transfer does not overlap with training, this call also finishes the
        outer step. `last` marks the final sync of the run, which never overlaps.
        """
        fragment = self.fragments[index]
        self.before_meeting()
        with self._fabric.commit_scope(step) as scope:
            updates = [self._measure(index), *(sync.measure_next(step, last=last) for sync in later)]
            self._measured = {}
            verdict = scope.vote(OK, self._health.report(fragment.tokens, updates))
            if verdict.outcome == FAILED:
                return [self._failed(index, step)]
            return self._send(self._plan(index, step, verdict.ballots, later, last=last), scope)

    def _send(self, pending: InFlight, scope: CommitScope) -> list[SyncReport]:
        """Send the pseudo-gradient in the work buffer, and finish the outer step unless it overlaps with training."""
        index = pending.fragment
        step = pending.captured
        fragment = self.fragments[index]
        fabric = self._fabric
        has_residuals = pending.last and fragment.final_feedback is not None and fragment.merges > 0
        if not any(pending.weights.values()) and not has_residuals:
            fragment.owed_since = 0
            fragment.ended = pending.last
            return [SyncReport(step, index, "empty", captured=step).without(pending.exclusions)]
        fragment.tokens = 0.0
        fragment.history.rate_sum = 0.0
        fragment.owed_since = 0
        seed = (step * len(self.fragments) + index) * fabric.clusters + fabric.cluster
        gradients = None if self._gradients is None else self._gradients()
        OuterAverage(fragment, pending, self._rounds).start(seed, gradients)
        self._pending = pending
        if pending.due <= step:
            return self._vote_and_apply(step, scope, arrived=self._wait_for_mean())
        return []

    def _plan(
        self,
        index: int,
        step: int,
        ballots: Mapping[int, HealthReport],
        later: Sequence[ParameterSync],
        *,
        last: bool,
    ) -> InFlight:
        """Check the clusters' updates in the first vote of an outer step, and weight the plausible ones."""
        fragment = self.fragments[index]
        fabric = self._fabric
        reports = {cluster: report for cluster, report in ballots.items() if cluster in fabric.contributing}
        exclusions = find_exclusions(reports, [sync.among for sync in (self, *later)])
        self._health.record_verdict(fabric.cluster, exclusions)
        poisoned = [exclusion.cluster for exclusion in exclusions]
        accepted = {
            cluster: report.updates[0]
            for cluster, report in reports.items()
            if cluster in self.among and cluster not in poisoned
        }
        fragment.history.accept(accepted.values())
        weights = {cluster: 0.0 for cluster in self.among if cluster in ballots}
        for cluster in accepted:
            weights[cluster] = reports[cluster].tokens if self._rounds.weights == "tokens" else 1.0
        return InFlight(
            index,
            captured=step,
            due=step + (0 if last else self._rounds.overlap),
            tokens=fragment.tokens,
            weights=weights,
            squares=[accepted.get(cluster, UpdateNorms()).square for cluster in fabric.all_clusters],
            outer_square=next((update.weights_square for update in accepted.values()), 0.0),
            poisoned=poisoned,
            last=last,
            partial=last and not (fragment.owed_since and any(weights.values())),
            rate_sum=fragment.history.rate_sum,
            mean=self._work[: fragment.vector.size],
            exclusions=exclusions,
        )

    def _finish(self, step: int) -> list[SyncReport]:
        """Wait for the background transfer of pseudo-gradients and complete its outer step."""
        self.before_meeting()
        arrived = self._wait_for_mean()
        with self._fabric.commit_scope(step) as scope:
            return self._vote_and_apply(step, scope, arrived=arrived)

    def _vote_and_apply(self, step: int, scope: CommitScope, *, arrived: bool) -> list[SyncReport]:
        """Apply the pending outer step if all clusters received the pseudo-gradients.

        `arrived` is this rank's own result. The clusters share their results in a vote, so that either all apply the
        step or none does.
        """
        pending = self._pending
        assert pending is not None
        self._pending = None
        verdict = scope.vote(
            OK if arrived else FAILED, summarize_mean(self._fabric, pending, arrived=arrived)
        )
        if verdict.outcome == FAILED:
            return [self._abandon(pending, step)]
        result = OuterResult(self._fabric, self.among, pending, verdict.ballots)
        self._compare_weights(step, result, pending.poisoned)
        if self._holds:
            self._held = (pending, result)
            return []
        return [self._apply(self.fragments[pending.fragment], pending, result, step)]

    def _compare_weights(self, step: int, result: OuterResult, left_out: Sequence[int]) -> None:
        if names := result.find_mismatch(left_out):
            self._health.record_fault(Fault.STATE)
            raise FleetError(
                f"after step {step} clusters {names} hold different global weights; "
                "restart all clusters from their last common checkpoint"
            )

    def _abandon(self, pending: InFlight, step: int, reason: str = "") -> SyncReport:
        fragment = self.fragments[pending.fragment]
        fragment.keep_unmerged(pending)
        discard_corrupt_residual(fragment.feedback)
        if not pending.partial:
            fragment.owed_since = pending.captured
        return self._failed(pending.fragment, step, reason)

    def _apply(
        self, fragment: DiLoCoFragment, pending: InFlight, result: OuterResult, step: int
    ) -> SyncReport:
        """Apply the outer step `pending` to `fragment`, unless the clusters' weights have diverged too far."""
        fragment.ended = pending.last
        divergence = result.divergence(is_compressed=self._codec is not None)
        report = result.report(step, fragment, divergence)
        if self._guard is not None:
            floor = self._rounds.overlap * len(self.fragments) + 1
            decision = self._guard.judge(divergence, self.every, floor)
            if decision.every < self.every and step - self._shortened_at >= self.every:
                self.every, self._shortened_at = decision.every, step
            report = report.judged(decision)
            if decision.refuses:
                fragment.keep_unmerged(pending)
                settle_residual(fragment.feedback, False)
                return report
        if pending.partial:
            fragment.step(AVERAGE, None, pending.mean)
        else:
            fragment.velocity = fragment.step(self._rounds.outer, fragment.velocity, pending.mean)
        fragment.merges += 1
        fragment.share = pending.share_of(self._fabric.cluster) or fragment.share
        settle_residual(fragment.feedback, True)
        if self._fabric.cluster in self.among:
            self._update_local_weights(fragment, pending)
            self._masters_changed = True
        return report

    def _update_local_weights(self, fragment: DiLoCoFragment, pending: InFlight) -> None:
        fragment.update_local_weights(self._masters(), 0.0 if pending.last else self._rounds.mix)

    def _wait_for_mean(self) -> bool:
        """Wait for the mean pseudo-gradient of the outer step in flight. Return whether this rank has a valid one."""
        pending = self._pending
        return (
            pending is not None
            and OuterAverage(self.fragments[pending.fragment], pending, self._rounds).wait()
        )

    def _failed(self, index: int, step: int, reason: str = "") -> SyncReport:
        fragment = self.fragments[index]
        reason = reason or str(self._fabric.failure or "a transfer did not reach all clusters")
        settle_residual(fragment.feedback, False)
        fragment.not_before = step + 1
        return SyncReport(step, index, "failed", reason=reason)

    def state(self, *, copy: bool = True) -> Iterator[StoredPiece]:
        """Yield this rank's DiLoCo tensors for a checkpoint, such as global weights and outer momentum.

        If pseudo-gradients are still being transferred, wait for them so that their mean is saved too. With
        `copy=False`, the tensors are views that later outer steps overwrite.
        """
        for index, fragment in enumerate(self.fragments):
            pending = self._pending if self._pending is not None and self._pending.fragment == index else None
            if pending is not None:
                self._wait_for_mean()
            for kind, name, offset, values in fragment.state(pending):
                yield kind, name, offset, values.clone() if copy else values

    def schedule(self) -> dict[str, Any]:
        """Return the state that determines when outer steps happen. It must be equal on all clusters."""
        pending = self._pending
        return {
            "every": self.every,
            "shortened_at": self._shortened_at,
            "fragments": [fragment.schedule() for fragment in self.fragments],
            "in_flight": None if pending is None else [pending.fragment, pending.captured, pending.due],
        }

    def metadata(self) -> dict[str, Any]:
        """Return the non-tensor DiLoCo state for a checkpoint.

        The state includes the sync schedule, token counts and any unfinished outer step. It is JSON-serializable and
        equal on all ranks of a cluster. Like `state`, this method waits for a transfer in progress.
        """
        self._wait_for_mean()
        return {
            **self.schedule(),
            "configured": self._rounds.every,
            "own": [fragment.metadata() for fragment in self.fragments],
            "in_flight": None if self._pending is None else self._pending.metadata(),
        }

    def adopt_schedule(self, numbers: Mapping[str, Any]) -> None:
        """Copy another cluster's outer-step schedule when this cluster rejoins the fleet. Not collective.

        `numbers` is the result of `metadata` on the other cluster. The weights are transferred later.
        """
        self._wait_for_mean()  # a background job may still be using the buffers
        self._restore_interval(numbers)
        self._pending = None
        for fragment, schedule, local in zip(
            self.fragments, numbers["fragments"], numbers["own"], strict=True
        ):
            fragment.adopt_schedule(schedule, moved=local["moved"])
            fragment.history = UpdateHistory.restore(local)

    def _restore_interval(self, numbers: Mapping[str, Any]) -> None:
        if numbers["configured"] == self._rounds.every:
            self.every, self._shortened_at = numbers["every"], numbers["shortened_at"]

    def restore(self, read: Reader, numbers: Mapping[str, Any]) -> None:
        """Restore the DiLoCo state from a checkpoint. Not collective.

        `read` loads the tensors saved from `state`, and `numbers` is the saved result of `metadata`. The checkpoint may
        come from a different rank layout. If the configured sync interval has changed, the new interval applies.

        Raises:
            ValueError: the checkpoint has a different number of fragments.
        """
        if len(numbers["fragments"]) != len(self.fragments):
            raise ValueError(
                f"sync.fragments: the checkpoint has {len(numbers['fragments'])} fragments, but this run has "
                f"{len(self.fragments)}; restore the previous value to resume"
            )
        self._wait_for_mean()  # a background job may still be using the buffers
        self._restore_interval(numbers)
        stored, self._pending = numbers["in_flight"], None
        if stored is not None:
            weights = {int(cluster): weight for cluster, weight in stored["weights"].items()}
            mean = self._work[: self.fragments[stored["fragment"]].vector.size]
            self._pending = InFlight(
                **{**stored, "weights": weights, "lost": tuple(stored["lost"]), "mean": mean}
            )
        for index, fragment in enumerate(self.fragments):
            pending = self._pending if self._pending is not None and self._pending.fragment == index else None
            contributed = pending is not None and bool(pending.weights.get(self._fabric.cluster))
            fragment.restore(
                read, numbers["fragments"][index], numbers["own"][index], pending, contributed=contributed
            )

    def digest(self) -> int:
        """Return a checksum of this cluster's global weights, for comparison with other clusters."""
        total = torch.zeros(1, dtype=torch.int64)  # overflow wraps around, as in `checksum`
        for index, fragment in enumerate(self.fragments):
            total += torch.tensor(fragment.checksum()) * (index + 1)
        return int(self._fabric.cluster_sum(total))

    is_under_way, numbers, follow = in_flight, metadata, adopt_schedule
