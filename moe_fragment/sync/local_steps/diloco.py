"""DiLoCo, Streaming DiLoCo and local SGD.

Clusters take H local steps, and then an outer step combines their weights. The three methods differ only in their
outer-step settings and in the number of fragments that the model is split into.

Each rank keeps the global weights and the outer optimizer's state of its own shard in host memory, and updates them in
chunks on its device. The outer step of one fragment (arXiv 2501.18512, algorithm 2) has two votes, so that either all
clusters apply it or none does:

1. `_start` computes the pseudo-gradient, which is the global minus the local fp32 weights. The clusters vote with their
   token counts, health and norms.
2. `_plan` weights the clusters by their tokens since the last outer step, or equally (`sync.weight_by`). It excludes a
   cluster whose norm is far above those of its peers and of recent outer steps. `DiLoCoStrategy.outer_steps` then
   resets that cluster's weights and inner optimizer.
3. `_send` gives every cluster the weighted mean: by an all-reduce, or by sending a codec's payload to all peers.
   A failed transfer gives NaN. This stage can overlap with training, in a background thread and on a separate rail.
4. `_vote_on_mean` votes on whether a valid mean has arrived everywhere. The ballots have statistics, and sometimes a
   checksum of the new global weights. The agreed result is held; `run_jointly` first waits for the other groups'.
5. `_apply` runs the outer optimizer, unless the divergence guard refuses the mean. The local weights become `mix` x
   local + (1 - `mix`) x global, so by default they are replaced. The inner optimizer keeps its state.

If either vote fails, no weights or optimizer state change, and the old error-feedback residual stays unless it is
corrupt. The outer step is retried after the next training step, with a new pseudo-gradient. The runtime ends the run
if it fails more than `fabric.max_retries` times in a row with the same clusters.

All clusters compute the same schedule. One fragment is transferred at a time, and others that are due wait in a queue.
One work buffer holds the pseudo-gradient and then the mean.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

from moe_fragment.fabric import FAILED, OK, CommitScope, FleetError
from moe_fragment.sync.cluster_health import HealthReport, find_exclusions
from moe_fragment.sync.error_feedback import discard_corrupt_residual, settle_residual
from moe_fragment.sync.local_steps.fragment import DiLoCoFragment, InFlight
from moe_fragment.sync.local_steps.group_state import GroupState
from moe_fragment.sync.local_steps.outer_average import AVERAGE, OuterAverage
from moe_fragment.sync.local_steps.outer_result import OuterResult, summarize_mean
from moe_fragment.sync.outer_optimizer import OuterState
from moe_fragment.sync.report import SyncReport
from moe_fragment.sync.update_check import Fault, UpdateNorms


class ParameterSync(GroupState):
    """Runs DiLoCo's outer steps for a group of replicated parameters. Methods are collective over the fleet.

    `GroupState` describes the arguments.
    """

    def advance(self, step: int, tokens: float, *, last: bool) -> None:
        """Count a training step, and queue the fragments that are due. Not collective."""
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
        reports = []
        if self._pending is not None and (step >= self._pending.due or last):
            reports += self._finish(step)
            reports += self._apply_held(step)
        for index in self._due_fragments(step, last=last):
            reports += self._start(index, step, later, last=last)
            if not hold:
                reports += self._apply_held(step)
        self._publish_changes()
        return reports

    @property
    def held_clusters(self) -> set[int] | None:
        """The clusters that took part in the outer step that `run_due` holds, or None if there is none."""
        return None if self._held is None else set(self._held[0].weights)

    def release(self, step: int, failure: str) -> list[SyncReport]:
        """Apply the outer step that `run_due` holds, if any. With a `failure`, retry it after the next step instead."""
        reports = self._apply_held(step, failure)
        self._publish_changes()
        return reports

    def _apply_held(self, step: int, failure: str = "") -> list[SyncReport]:
        if self._held is None:
            return []
        pending, result = self._held
        self._held = None
        if failure:
            return [self._abandon(pending, step, failure)]
        return [self._apply(self.fragments[pending.fragment], pending, result, step)]

    def _publish_changes(self) -> None:
        if self._masters_changed:
            self._publish()
            self._masters_changed = False

    def _due_fragments(self, step: int, *, last: bool) -> Iterator[int]:
        """Yield the index of each fragment whose outer step starts now. Start it before taking the next."""
        if last:
            yield from (index for index, fragment in enumerate(self.fragments) if not fragment.ended)
            return
        while self._pending is None and (index := self._next_due(step)) is not None:
            yield index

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
        index = next(self._due_fragments(step, last=last), None)
        return UpdateNorms() if index is None or self.in_flight else self._measure(index)

    def _measure(self, index: int) -> UpdateNorms:
        """Put a fragment's pseudo-gradient into the work buffer unless it is there, and return its norms."""
        if index not in self._measured:
            fragment = self.fragments[index]
            squares = fragment.pseudo_gradient(self._masters(), self._work[: fragment.vector.size])
            self._measured = {index: fragment.history.measure(self._fabric, squares, fragment.vector.size)}
        return self._measured[index]

    def _start(
        self, index: int, step: int, later: Sequence[ParameterSync], *, last: bool
    ) -> list[SyncReport]:
        """Run stages 1 to 3 for the fragment `index`, and stage 4 unless the transfer overlaps with training.

        Return a report only if the outer step has failed or is empty. The run's `last` sync never overlaps.
        """
        fragment = self.fragments[index]
        self.before_outer_step()
        with self._fabric.commit_scope(step) as scope:
            updates = [self._measure(index), *(sync.measure_next(step, last=last) for sync in later)]
            self._measured = {}
            verdict = scope.vote(OK, self._health.report(fragment.tokens, updates))
            if verdict.outcome == FAILED:
                return [self._failed(index, step)]
            return self._send(self._plan(index, step, verdict.ballots, later, last=last), scope)

    def _send(self, pending: InFlight, scope: CommitScope) -> list[SyncReport]:
        """Send the pseudo-gradient in the work buffer, and vote on the mean unless it overlaps with training."""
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
            return self._vote_on_mean(step, scope, arrived=self._wait_for_mean())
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
        excluded = [exclusion.cluster for exclusion in exclusions]
        accepted = {
            cluster: report.updates[0]
            for cluster, report in reports.items()
            if cluster in self.among and cluster not in excluded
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
            poisoned=excluded,
            last=last,
            partial=last and not (fragment.owed_since and any(weights.values())),
            rate_sum=fragment.history.rate_sum,
            mean=self._work[: fragment.vector.size],
            exclusions=exclusions,
        )

    def _finish(self, step: int) -> list[SyncReport]:
        """Wait for the background transfer of pseudo-gradients, and vote on its result."""
        self.before_outer_step()
        arrived = self._wait_for_mean()
        with self._fabric.commit_scope(step) as scope:
            return self._vote_on_mean(step, scope, arrived=arrived)

    def _vote_on_mean(self, step: int, scope: CommitScope, *, arrived: bool) -> list[SyncReport]:
        """Hold the pending outer step for `_apply_held` if its mean has `arrived` on all ranks, or else abandon it."""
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
        self._held = (pending, result)
        return []

    def _compare_weights(self, step: int, result: OuterResult, excluded: Sequence[int]) -> None:
        if names := result.find_mismatch(excluded):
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
                self.every = decision.every
                self._shortened_at = step
            report = report.judged(decision)
            if decision.refuses:
                fragment.keep_unmerged(pending)
                settle_residual(fragment.feedback, False)
                return report
        if pending.partial:
            OuterState().step(AVERAGE, fragment.global_weights, pending.mean, fragment.vector.device)
        else:
            fragment.optimizer_state.step(
                self._rounds.outer, fragment.global_weights, pending.mean, fragment.vector.device
            )
        fragment.merges += 1
        fragment.share = pending.share_of(self._fabric.cluster) or fragment.share
        settle_residual(fragment.feedback, True)
        if self._fabric.cluster in self.among:
            self._update_local_weights(fragment, pending)
            self._masters_changed = True
        return report

    def _update_local_weights(self, fragment: DiLoCoFragment, pending: InFlight) -> None:
        fragment.update_local_weights(self._masters(), 0.0 if pending.last else self._rounds.mix)

    def _failed(self, index: int, step: int, reason: str = "") -> SyncReport:
        fragment = self.fragments[index]
        reason = reason or str(self._fabric.failure or "a transfer did not reach all clusters")
        settle_residual(fragment.feedback, False)
        fragment.not_before = step + 1
        return SyncReport(step, index, "failed", reason=reason)

    def after_step(self, step: int, tokens: float, *, last: bool = False) -> list[SyncReport]:
        """Run the outer steps that are due after training step `step`, counted from 1, for a group that is used alone.

        Training does not call this method: `DiLoCoStrategy.outer_steps` calls `advance` and `run_due` for all groups.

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


def run_in_turn(syncs: Sequence[ParameterSync], step: int, *, last: bool) -> Iterator[SyncReport]:
    """Run and apply each group's outer steps on their own. Collective over the fleet."""
    for index, sync in enumerate(syncs):
        yield from _labeled(sync.run_due(step, last=last, later=() if index else syncs[1:]), index)


def run_jointly(syncs: Sequence[ParameterSync], step: int, *, last: bool) -> Iterator[SyncReport]:
    """Apply the outer steps of all groups, or of none. Collective over the fleet.

    Each group must be one fragment, and has its own transfer and votes. If a cluster were lost between two groups, its
    samples would be in only some of the weights, and could be neither skipped nor trained again without an error. The
    divergence guard still judges each group on its own.
    """
    failure = "the outer step of other parameters was interrupted"
    reports: list[SyncReport] = []
    try:
        for index, sync in enumerate(syncs):
            own = sync.run_due(step, last=last, later=() if index else syncs[1:], hold=True)
            reports += _labeled(own, index)
            if any(report.outcome == "failed" for report in own):
                failure = own[-1].reason
                break
        else:
            failure = "" if _have_same_clusters(syncs) else "a cluster left between the trunk and the experts"
    finally:  # a checkpoint may follow an exception, and must not contain a held step
        for index, sync in enumerate(syncs):
            reports += _labeled(sync.release(step, failure), index)
    yield from sorted(reports, key=lambda report: report.experts)


def _have_same_clusters(syncs: Sequence[ParameterSync]) -> bool:
    """Return whether each cluster of a held outer step is in all held steps whose parameters it has."""
    held = [(sync, sync.held_clusters) for sync in syncs if sync.held_clusters is not None]
    involved = {cluster for _, clusters in held for cluster in clusters}
    return all(involved.intersection(sync.among) == clusters for sync, clusters in held)


def _labeled(reports: Sequence[SyncReport], group: int) -> list[SyncReport]:
    return [replace(report, experts=group > 0) for report in reports]
