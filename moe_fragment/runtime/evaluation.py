"""Runs the callbacks' evaluation on the model that an export would write."""

from __future__ import annotations

import time

from moe_fragment.checkpoint.progress import Progress
from moe_fragment.checkpoint.rng_state import random_state, restore_random_state
from moe_fragment.replicas.policy import ReplicaPolicy
from moe_fragment.runtime.between_steps import BetweenSteps, ModelUnavailableError
from moe_fragment.runtime.context import RunContext
from moe_fragment.runtime.global_weights import global_weights
from moe_fragment.runtime.hooks import HookDispatcher
from moe_fragment.runtime.optimizer_step import StepExecutor
from moe_fragment.runtime.outer_steps import OuterSteps
from moe_fragment.schema import ConfigError


class Evaluations:
    """Switches the model between training and evaluation. It starts in the routing mode for training."""

    def __init__(
        self,
        context: RunContext,
        progress: Progress,
        hooks: HookDispatcher,
        executor: StepExecutor,
        replicas: ReplicaPolicy,
        outer: OuterSteps,
        between_steps: BetweenSteps,
    ) -> None:
        self._mode = context.config.mode
        self._progress = progress
        self._hooks = hooks
        self._executor = executor
        self._replicas = replicas
        self._outer = outer
        self._between_steps = between_steps
        self._route_for_training()

    def run(self) -> None:
        """Call `evaluate` on all callbacks. Collective over the fleet."""
        backend = self._executor.engine
        sync = self._executor.sync
        if self._progress.is_at_end() or not sync.has_common_step:  # no outer step averages the biases then
            self._outer.average_router_biases()
        self._replicas.update(self._progress)
        if self.must_skip():
            return
        # Evaluation routes to all experts even if training does not.
        is_replicated = backend.fragmented.placement.is_fully_replicated
        backend.fragmented.route_locally(self._mode.evaluates_locally(is_fully_replicated=is_replicated))
        rng = random_state()  # A DataLoader or `generate` may draw from the generators of dropout.
        started_s = time.monotonic()
        modes = {module: module.training for module in backend.module.modules()}
        backend.module.eval()
        self._between_steps.is_evaluating = True
        try:
            with global_weights(sync):
                for callback in self._hooks.callbacks:
                    callback.evaluate()
        except ModelUnavailableError as error:
            self._hooks.log_event("not_evaluated", f"step {self._progress.step} is not evaluated: {error}")
        finally:  # a pipeline that loses a stage here rolls back and trains on
            self._between_steps.is_evaluating = False
            for module, mode in modes.items():
                module.training = mode
            restore_random_state(rng)
            if self._executor.budget is not None:
                self._executor.budget.exclude_pause(time.monotonic() - started_s)
            self._route_for_training()

    def must_skip(self) -> bool:
        """Return whether a lost cluster's experts are unavailable. If so, log that the step is not evaluated."""
        if problem := self._replicas.problem:
            message = (
                f"step {self._progress.step} is not evaluated without a lost cluster's experts: {problem}"
            )
            self._hooks.log_event("not_evaluated", message)
        return bool(problem)

    def describe_mismatch(self) -> str:
        """Say how the model differs from an export of this step, or return an empty string."""
        mismatch = self._executor.sync.describe_mismatch()
        if not mismatch and self._outer.has_own_biases:
            return (
                "each cluster evaluated with its own router biases, and an export writes those of the first"
            )
        return mismatch

    def _route_for_training(self) -> None:
        try:
            self._executor.engine.fragmented.route_locally(not self._mode.uses_remote_experts)
        except ValueError as error:
            raise ConfigError(
                f"this cluster holds too few experts for `experts.exchange: local`: {error}"
            ) from None
