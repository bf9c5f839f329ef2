"""A training step from beginning to end, and its retries. Start reading at `StepRunner.train_step`.

Every rank of every cluster runs the stages in the same order, which is why their collectives cannot deadlock:

1. Begin. After a failed step, the clusters first rendezvous to agree on which of them are still alive.
2. Forward and backward. MoE layers dispatch tokens, and the back end reduces gradients inside the cluster.
3. Reduce. Under an all-reduce, the clusters sum their gradients. With local steps, they only measure them.
4. Vote. Each cluster sends its outcome, token count, loss and gradient norms, and all adopt the worst outcome. With
   local steps and no token traffic, the clusters are not in `lockstep`, and only each cluster's own ranks vote.
5. Apply. All voters run the optimizer, or all discard the gradients. A step that is not finite or has no targets is
   skipped. A failed step is retried: it has advanced neither the step counter nor the data, and `attempts` restores
   torch's random generators, but not Python's or NumPy's. If a cluster is gone, the batch shrinks by its share, unless
   `train.keep_global_batch_size` is set, and the other clusters train on its samples later.
6. Outer step. With local steps, the clusters combine their weights if that is due.

A dead peer blocks no stage, because its transfers fail. A failed transfer never raises in stages 2 and 3. It gives
meaningless values and makes the vote fail, so the back end always ends at a gradient accumulation boundary.
`fabric/commit_vote.py` explains how all clusters learn of it.
"""

from __future__ import annotations

import math
from collections.abc import Generator, Iterator
from contextlib import closing, contextmanager
from functools import partial
from typing import Any

from moe_fragment.backends.totals import LossTotals
from moe_fragment.checkpoint.rng_state import random_state, restore_random_state
from moe_fragment.fabric import FAILED, OK, FleetError
from moe_fragment.observe import STEP_DISCARDED
from moe_fragment.observe.step_time import Phase
from moe_fragment.runtime.context import RunContext
from moe_fragment.runtime.data_plan import RunData
from moe_fragment.runtime.hooks import HookDispatcher
from moe_fragment.runtime.lr_control import LearningRateControl
from moe_fragment.runtime.optimizer_step import StepExecutor, StepReport
from moe_fragment.runtime.outer_steps import OuterSteps
from moe_fragment.runtime.recovery_policy import RecoveryPolicy
from moe_fragment.runtime.step import Ranges, Step
from moe_fragment.runtime.step_recorder import StepRecorder
from moe_fragment.sync.data_assignment import DataAssignment


class StepRunner:
    """Runs one training step at a time. Its methods are collective over the fleet."""

    _attempt: Generator[Step]
    """The running call of `train_step`."""

    def __init__(
        self,
        context: RunContext,
        hooks: HookDispatcher,
        executor: StepExecutor,
        *,
        data: RunData,
        assignment: DataAssignment,
        lr: LearningRateControl,
        policy: RecoveryPolicy,
        outer: OuterSteps,
        recorder: StepRecorder,
    ) -> None:
        self._config = context.config
        self._rank = context.rank
        self._fabric = context.fabric
        self._progress = data.progress
        self._hooks = hooks
        self._executor = executor
        self._data = data
        self._assignment = assignment
        self._lr = lr
        self._policy = policy
        self._outer = outer
        self._recorder = recorder

    def train_step(self) -> Generator[Step]:
        """Run one attempt at the next step.

        The script runs the micro-batches at the `yield`. When it leaves its `with step:` block, `_resuming` continues
        this function. `Step` keeps a `FleetError` in `step.error`, until `attempts` raises it.
        """
        executor = self._executor
        index = self._progress.step
        learning_rate = self._lr.seek(self._assignment.state.schedule_index(can_rewind=self._lr.can_rewind))
        with executor.begin(index) as scope:
            with executor.forward_and_backward(index) as totals:
                step = self._new_step(learning_rate, totals)
                yield step
            gradients = executor.reduce(index)
            vote = executor.vote(scope, totals, gradients.norms)
        step.report = executor.apply(gradients, vote)
        del gradients  # frees their memory for the outer step
        if step.report.outcome == FAILED:
            return
        is_idle = self._advance(step.report)
        with self._recorder.logging(step, is_idle=is_idle):
            step.report, step.syncs = self._outer.after_step(self._policy.cluster_report(step.report))

    def attempts(self) -> Iterator[Step]:
        """Yield the next step to the script. If it fails, retry it up to `fabric.max_retries` times, by default 3."""
        if self._rank.cluster_index in self._fabric.catching_up and not self._executor.sync.lockstep:
            self._pass_step()
            return
        number = self._progress.step + 1
        rng = random_state()
        attempts = self._config.fabric.max_retries + 1
        for _ in range(attempts):
            # A lost cluster's pinned experts come from frozen replicas, or else training waits for its return.
            self._policy.wait_for_experts()
            self._attempt = self.train_step()
            with closing(self._attempt):
                step = next(self._attempt)
                yield step
                if step.error is not None:
                    raise step.error
                if self._executor.is_in_step:
                    problem = f"step {number} was not run; run its micro-batches inside `with step:`"
                    self._attempt.throw(RuntimeError(problem))
            if step.report.outcome != FAILED:
                return
            restore_random_state(rng)
            self._hooks.log_event(
                STEP_DISCARDED, f"step {number} failed and is retried: {step.report.reason}"
            )
        raise FleetError(
            f"step {number} failed {attempts} times in a row (fabric.max_retries is {attempts - 1}). "
            f"Last failure: {step.report.reason}"
        )

    def _new_step(self, learning_rate: float, totals: LossTotals) -> Step:
        self._assignment.before_step()  # the rendezvous may have changed the batch shares
        count = self._data.count(self._assignment)
        ranges = self._rank.micro_batch_ranges(count, self._config.train.gradient_accumulation_steps)
        on_exit = _resuming(self._attempt)
        return Step(self._progress.step, learning_rate, self._executor, totals, ranges, self._read, on_exit)

    def _advance(self, report: StepReport) -> bool:
        """Advance the step counter and the data position. Return whether this cluster had no samples left."""
        is_idle = not (self._executor.sync.lockstep or self._data.count(self._assignment))
        self._progress.step += 1
        # A batch without target tokens is skipped too, but has nothing to train on.
        self._assignment.record_step(
            report.contributors, is_applied=report.outcome == OK or not report.tokens
        )
        return is_idle

    def _read(self, ranges: Ranges) -> list[Any]:
        with self._executor.phases.phase(Phase.DATA):
            return self._recorder.logger.integrity.read(partial(self._data.read, self._assignment, ranges))

    def _pass_step(self) -> None:
        """Advance the step counter without training, as a returning cluster does until it has the global weights."""
        self._progress.step += 1
        self._assignment.record_step((), is_applied=False)
        self._executor.sync.catch_up.wait_for_donor(self._progress.step)
        _, syncs = self._outer.after_step(StepReport(OK, math.nan, 0, 0.0))
        self._recorder.record_passed_step(syncs)


@contextmanager
def _resuming(attempt: Generator[Step]) -> Iterator[None]:
    """After the block, run the stages of `attempt` that follow its `yield`, or raise the block's exception there."""
    try:
        yield
    except BaseException as error:
        attempt.throw(error)
    next(attempt, None)
