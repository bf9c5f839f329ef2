"""Local SGD whose transfers run during the next local steps (compare Overlap-Local SGD, arXiv 2002.09539).

A cluster captures its weights, sends their difference from the global weights, and trains on. At the next sync, it adds
its progress since the capture to the new global weights, so no step is lost. One vote both ends an outer step and
begins the next, and it is all that training waits for.

An outer step is thus always in flight. A cluster can join, leave or be reset only when none is, so any cluster can ask
in its vote that the next one blocks.

Until an outer step is applied, the local weights still contain its update. It can therefore be dropped without loss:
the next one sends both updates. That happens after a failure, and if a resumed fleet differs from the one that began
it.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import torch

from moe_fragment.fabric import FAILED, OK
from moe_fragment.sync.cluster_health import HealthReport
from moe_fragment.sync.error_feedback import settle_residual
from moe_fragment.sync.local_steps.diloco import ParameterSync
from moe_fragment.sync.local_steps.fragment import DiLoCoFragment, InFlight
from moe_fragment.sync.local_steps.outer_result import MeanSummary, OuterResult, summarize_mean
from moe_fragment.sync.local_steps.strategy import DiLoCoStrategy
from moe_fragment.sync.norms import SquareNorms
from moe_fragment.sync.report import SyncReport
from moe_fragment.sync.state import PUSHED, Contains, Reader, StoredPiece, read_interval, split_interval
from moe_fragment.sync.update_check import UpdateNorms

_BIAS_STEPS = 10
"""Averaging router biases blocks, so this strategy does it at most about once in this many steps."""
_UNFINISHED = "unfinished"
"""The key of a checkpoint's metadata with the outer step in flight. The other keys describe the state without it."""


@dataclass(frozen=True)
class _Ballot:
    """A cluster's part of the vote that ends the outer step in flight, if there is one, and begins the next."""

    health: HealthReport
    mean: MeanSummary | None
    must_block: bool


class OverlappedSync(ParameterSync):
    """Runs overlapped outer steps for one vector that all clusters hold. Methods are collective unless noted."""

    must_block = False
    """Whether this cluster asks that the next outer step does not overlap with training."""

    @property
    def _fragment(self) -> DiLoCoFragment:
        (fragment,) = self.fragments
        return fragment

    @cached_property
    def _captured(self) -> torch.Tensor:
        """This rank's part of the local weights when the outer step in flight began."""
        return self._fragment.vector.empty()

    def outer_steps(self, step: int, *, last: bool) -> Iterator[SyncReport]:
        """Run what `advance` has queued. A cluster that was left out must then discard its progress."""
        if last:
            yield from self.run_due(step, last=True)
        elif self._next_due(step) is not None:
            yield from self._finish_and_start(step)
            self._publish_changes()

    def _finish_and_start(self, step: int) -> Iterator[SyncReport]:
        previous = self._pending
        self.before_outer_step()
        has_arrived = previous is None or self._wait_for_mean()
        with self._fabric.commit_scope(step) as scope:
            update = self._measure(0) if previous is None else self._measure_progress()
            ballot = _Ballot(
                health=self._health.report(self._fragment.tokens, [update]),
                mean=summarize_mean(self._fabric, previous, arrived=has_arrived) if previous else None,
                must_block=self._asks_to_block(),
            )
            verdict = scope.vote(OK if has_arrived else FAILED, ballot)
            self._pending = None
            if verdict.outcome == FAILED:
                yield self._failed(0, step) if previous is None else self._abandon(previous, step)
                return
            reports = {cluster: ballot.health for cluster, ballot in verdict.ballots.items()}
            pending = self._plan(0, step, reports, (), last=False)
            if previous is not None:
                means = {cluster: ballot.mean for cluster, ballot in verdict.ballots.items() if ballot.mean}
                result = OuterResult(self._fabric, self.among, previous, means)
                # A cluster that has just been left out for corrupt global weights must not fail the others.
                self._compare_weights(step, result, pending.poisoned)
                yield self._apply(self._fragment, previous, result, step)
                self._measure(0)
            self._measured = {}
            if not pending.exclusions and not any(ballot.must_block for ballot in verdict.ballots.values()):
                pending.due = step + self.every - step % self.every
                self._capture()
            yield from self._send(pending, scope)
        yield from self._apply_held(step)

    def _asks_to_block(self) -> bool:
        """The answer travels in the vote, because clusters learn of the causes at different times."""
        fabric = self._fabric
        is_changing = fabric.has_waiting_joiner or fabric.filter_present(fabric.catching_up)
        must_block = self.must_block or is_changing or fabric.is_stopping
        self.must_block = False
        return not fabric.cluster_min(int(not must_block))

    def _capture(self) -> None:
        vector = self._fragment.vector
        buffers = vector.open(self._masters())
        for chunk in vector.chunks:
            self._captured[chunk.span].copy_(vector.read(buffers, chunk))

    def _measure_progress(self) -> UpdateNorms:
        """Return the norms of the next update, without the work buffer, which still holds the mean in flight."""
        fragment = self._fragment
        vector = fragment.vector
        buffers = vector.open(self._masters())
        norms = SquareNorms(1, vector.device)
        for chunk in vector.chunks:
            norms.add(0, self._captured[chunk.span].to(vector.device) - vector.read(buffers, chunk))
        squares = [*norms.totals(), fragment.square_norm(fragment.global_weights)]
        return fragment.history.measure(self._fabric, squares, vector.size)

    def _update_local_weights(self, fragment: DiLoCoFragment, pending: InFlight) -> None:
        if pending.due == pending.captured:
            super()._update_local_weights(fragment, pending)
            return
        vector = fragment.vector
        buffers = vector.open(self._masters())
        for chunk in vector.chunks:
            progress = vector.read(buffers, chunk) - self._captured[chunk.span].to(vector.device)
            vector.write(buffers, chunk, progress.add_(fragment.global_weights[chunk.span].to(vector.device)))
        vector.flush(buffers)

    def agree_on_unfinished(self) -> None:
        """Drop a restored outer step, unless all present clusters have it and all its contributors are present.

        The samples of a cluster that has lost its local weights are trained again, so its update must not be applied.
        """
        fabric = self._fabric
        pending = self._pending
        is_kept = False
        if not fabric.is_late_joiner:
            is_whole = pending is not None and set(pending.weights) == set(fabric.present)
            is_kept = all(fabric.gather("unfinished outer step", bool(fabric.cluster_min(int(is_whole)))))
        if not is_kept:
            self.cancel()

    def cancel(self) -> None:
        """Drop the outer step in flight, if any. The next step is followed by one that includes its update."""
        pending = self._pending
        if pending is None:
            return
        self._wait_for_mean()  # The background job uses the buffers.
        self._pending = None
        self._fragment.keep_unmerged(pending)
        self._fragment.owed_since = pending.captured
        settle_residual(self._fragment.feedback, False)

    def state(self, *, copy: bool = True) -> Iterator[StoredPiece]:
        yield from super().state(copy=copy)
        if self._pending is not None:
            captured = self._captured.clone() if copy else self._captured
            yield from split_interval(self._fragment.vector, PUSHED, captured)

    def schedule(self) -> dict[str, Any]:
        """Return the schedule as it would be if the outer step in flight were dropped. Not collective."""
        schedule = super().schedule()
        if self._pending is not None:
            schedule["fragments"][0]["owed_since"] = self._pending.captured
        return schedule | {"in_flight": None}

    def metadata(self) -> dict[str, Any]:
        metadata = super().metadata()
        pending = self._pending
        if pending is None:
            return metadata
        (own,) = metadata["own"]
        dropped = own | {
            "tokens": own["tokens"] + pending.tokens,
            "rate_sum": own["rate_sum"] + pending.rate_sum,
        }
        unfinished = {
            "fragments": [self._fragment.schedule()],
            "own": [own],
            "in_flight": metadata["in_flight"],
        }
        return metadata | {"own": [dropped], "in_flight": None, _UNFINISHED: unfinished}

    def restore_with_unfinished(self, read: Reader, metadata: Mapping[str, Any], contains: Contains) -> None:
        """Like `restore`, but with the outer step in flight if the checkpoint has it. Not collective.

        A checkpoint that was rebuilt for another cluster, placement or topology lacks the captured weights.

        Raises:
            ValueError: the checkpoint is in the middle of another strategy's outer step.
        """
        if metadata["in_flight"] is not None:
            raise ValueError(
                "sync.strategy: the checkpoint has an unfinished outer step of another strategy; restore the previous "
                "sync settings, or start a run with a new name"
            )
        vector = self._fragment.vector
        if _UNFINISHED in metadata and all(contains(PUSHED, name) for name in vector.rails.vector.sizes):
            self.restore(read, {**metadata, **metadata[_UNFINISHED]})
            read_interval(vector, PUSHED, read, out=self._captured)
        else:
            self.restore(read, metadata)


class OverlappedStrategy(DiLoCoStrategy):
    """Averages the trunk and the replicated experts as one vector, while the next local steps run."""

    def _build_groups(self) -> list[ParameterSync]:
        group = self._single_group("; use local_sgd, which can also resume this run")
        self._sync = self._build_group(OverlappedSync, group)
        return [self._sync]

    def _run_due(self, step: int, *, last: bool) -> Iterator[SyncReport]:
        return self._sync.outer_steps(step, last=last)

    def averages_router_biases(self, step: int, reports: Sequence[SyncReport]) -> bool:
        return super().averages_router_biases(step, reports) and step % _BIAS_STEPS < self._config.every

    def start(self, step: int) -> None:
        self._sync.agree_on_unfinished()

    def cancel_in_flight(self) -> None:
        self._sync.cancel()

    def request_full_sync(self) -> None:
        self._sync.must_block = True

    def state_dict(self) -> dict[str, Any]:
        # With an entry per replica group, as under `local_sgd`, a run can resume with either strategy.
        state = super().state_dict()
        return state | {"rounds": state["rounds"] * len(self.layout.groups)}

    def _restore(self, groups: Sequence[Mapping[str, Any]], read: Reader, contains: Contains) -> None:
        self._sync.restore_with_unfinished(read, groups[0], contains)
