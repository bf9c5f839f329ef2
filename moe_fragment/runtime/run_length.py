"""The length of a run: a fixed number of steps, or as many as its data takes, unless it stops early."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace

from moe_fragment.catalog.early_stop import EarlyStop
from moe_fragment.catalog.validation_record import ValidationRecord
from moe_fragment.checkpoint.progress import Progress
from moe_fragment.data.data_state import BatchSkip, DataState
from moe_fragment.data.lane_state import LaneState, load_data_state
from moe_fragment.observe.layout import RUN_LENGTH, UNTRAINED
from moe_fragment.run_directory import read_total_steps, write_total_steps
from moe_fragment.runtime.context import RunContext
from moe_fragment.runtime.hooks import HookDispatcher
from moe_fragment.schema import ConfigError, load_json
from moe_fragment.settings.stage import describe_new_stage

EARLY_STOPPED = "early_stopped"
BATCHES_SKIPPED = "batches_skipped"
_ESTIMATE_TOLERANCE = 0.02
"""The length of a run on corpora is an estimate, whose smaller changes are not logged."""


class RunLength:
    """Checks the run's length at a start, and tells the launcher and the log when it changes. Not collective.

    Args:
        finishes_data: whether the run takes further steps for the samples that failures have left untrained.
        patience: see `train.early_stopping_patience`.
    """

    def __init__(
        self,
        context: RunContext,
        progress: Progress,
        hooks: HookDispatcher,
        source: object,
        *,
        finishes_data: bool,
        patience: int | None = None,
    ) -> None:
        self.finishes_data = finishes_data
        self._config = context.config
        self._rank = context.rank
        self._directory = context.directory
        self._progress = progress
        self._hooks = hooks
        self._source = source
        self._patience = patience
        self._recorded = 0
        """The last step that the launcher has been told."""
        self._announced = context.config.train.steps

    @property
    def stop_step(self) -> int:
        """The step at which early stopping ends the run, or 0."""
        return int(self._progress.validation.get("stop_step", 0))

    def check_resumable(self, progress: Progress) -> None:
        """Raise `ConfigError` if the run cannot continue from `progress` with its current length and data."""
        train = self._config.train
        state = load_data_state(progress.data_state)
        state.check_source(self._source)
        if train.skip_batches is not None:
            state.request_skip(*train.skip_batches, progress.step)
        reached = (
            state.count_full_steps(progress.step, train.global_batch_size)
            if self.finishes_data
            else progress.step
        )
        if reached > train.steps:
            raise ConfigError(
                f"train.steps: expected at least {reached}, which run {self._config.name} has already reached, got "
                f"{train.steps}; raise train.steps, or use a new run name"
            )
        is_unfinished = 0 < progress.step < (state.last_step or self._previous_steps())
        if self.finishes_data and is_unfinished and state.has_other_data(self._source):
            raise ConfigError(
                f"data: the training data or its settings changed since step {progress.step}, so run "
                f"{self._config.name} would skip some examples and repeat others. Restore the data to finish its "
                "epochs, or choose another name for a new run. To resume anyway, set a number of steps instead"
            )

    def warn_of_other_data(self, state: DataState) -> None:
        """Log that the data differs from that of the restored checkpoint, if so."""
        if self._progress.step and state.has_other_data(self._source):
            self._hooks.log_event(
                "data_changed",
                f"the data changed since step {self._progress.step}; reading resumes at {self._progress.consumed}, "
                f"so examples may be skipped or repeated. {describe_new_stage(self._config)}",
            )

    def start(self, state: DataState) -> None:
        """Apply the configured length to a new or restored state."""
        train = self._config.train
        # A run that an earlier release has finished must not continue for the samples that it had missed.
        is_closed = self._progress.step == train.steps and state.ledger.end is None
        state.plan(train.steps, train.global_batch_size, finishes_data=self.finishes_data and not is_closed)
        if train.skip_batches is not None:
            if self._source is None:
                raise ConfigError(
                    "train.skip_batches: has no effect unless FleetManager.prepare() is given data="
                )
            state.request_skip(*train.skip_batches, self._progress.step)
        record = ValidationRecord.from_json(self._progress.validation)
        if record.stop_step and not record.has_stopped(self._patience):
            self._progress.validation = replace(record, stop_step=0).to_json()
        self._recorded = 0  # a pipeline may have rolled back past a stop

    def update(self, state: DataState, *, can_end: bool) -> None:
        """Recompute the last step, and tell the launcher before a checkpoint can depend on it."""
        state.update(self._progress.step, can_end=can_end)
        if self.stop_step:
            state.last_step = min(state.last_step, self.stop_step)
        if state.last_step == self._recorded or self._config.train.is_diagnostic:
            return
        with suppress(ConfigError):  # saving reports a full disk, and the next step tries again
            self._record(state)

    def announce(self, state: DataState) -> None:
        """Log a change of the last step."""
        if self._announced == state.last_step or self._config.train.is_diagnostic:
            return
        is_estimate = isinstance(state, LaneState) and state.last_step != self.stop_step
        if (
            is_estimate
            and abs(state.last_step - self._announced) <= _ESTIMATE_TOLERANCE * self._announced + 1
        ):
            return
        self._announced = state.last_step
        if stop := self._describe_stop(state):
            self._hooks.log_event(EARLY_STOPPED, stop.message, last_step=state.last_step)
            return
        planned = f"step {state.last_step:,} (planned: {state.planned_steps:,})"
        if is_estimate:
            message = f"with the text that is left and the clusters that are training, the run ends at about {planned}"
        elif state.last_step != state.planned_steps:
            message = (
                f"the run now ends at {planned}, so that the clusters that are training reach every example"
            )
        else:
            message = f"the run ends at step {state.last_step:,} again"
        self._hooks.log_event(RUN_LENGTH, message, last_step=state.last_step)

    def report_skip(self, skip: BatchSkip) -> None:
        """Log that the batches of `train.skip_batches` have been passed over."""
        message = f"skipped the batches of steps {skip.first:,} to {skip.last:,} ({skip.samples:,} samples)"
        self._hooks.log_event(BATCHES_SKIPPED, message, samples=skip.samples)

    def report_untrained(self, state: DataState) -> None:
        """Log how many of the planned samples the final model has not been trained on, if any."""
        if untrained := state.describe_untrained():
            samples, message = untrained
            self._hooks.log_event(UNTRAINED, message, samples=samples)

    def _record(self, state: DataState) -> None:
        is_needed = self.finishes_data or self._config.script is not None
        if self._rank.is_first:
            # A stop is written first and cleared last, so that a launcher never takes its step for the planned one.
            if stop := self._describe_stop(state):
                stop.write(self._directory)
            if is_needed or read_total_steps(self._directory):
                write_total_steps(self._directory, state.last_step)
            if stop is None and (self._patience is not None or EarlyStop.read(self._directory)):
                EarlyStop.clear(self._directory)
        self._recorded = state.last_step

    def _describe_stop(self, state: DataState) -> EarlyStop | None:
        if self._patience is None or self.stop_step != state.last_step:
            return None
        record = ValidationRecord.from_json(self._progress.validation)
        return EarlyStop(step=self.stop_step, misses=record.misses, message=record.describe_stop())

    def _previous_steps(self) -> int:
        """Return the length that a release without a ledger has recorded for a recipe, or 0."""
        with suppress(ValueError, KeyError, TypeError):
            return int(load_json(self._directory / "data.json")["steps"])
        return 0
