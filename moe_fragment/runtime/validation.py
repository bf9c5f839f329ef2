"""Judges each evaluation: whether its step is saved as the best one, and whether the run stops early.

At the steps of a schedule that all clusters share, they exchange their results, their records and what their disks
hold. Each then derives the same decision, so they save or stop together. The exchange cannot deadlock, because every
present cluster enters it at these steps, also one that has no result or is catching up.

Without such a schedule, a cluster cannot know that the others evaluate too, and asynchronous clusters must not wait
for each other. Each cluster then decides alone. The decisions are equal if the clusters log equal values.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import Any

from pydantic import TypeAdapter

from moe_fragment.catalog.disk import list_folder
from moe_fragment.catalog.evaluation import LOSS, Evaluation
from moe_fragment.catalog.parts import short_hash
from moe_fragment.catalog.pieces import Catalog, Kind, Listing
from moe_fragment.catalog.validation_record import ValidationRecord, dataset_names
from moe_fragment.checkpoint.progress import Progress
from moe_fragment.prose import join_names
from moe_fragment.runtime.context import RunContext
from moe_fragment.runtime.hooks import HookDispatcher
from moe_fragment.runtime.model_saving.agreement import Agreement, SaveInterruptedError
from moe_fragment.runtime.saver import Saver
from moe_fragment.schema import ConfigError
from moe_fragment.settings.train import TrainConfig

NOT_COMPARED = "not_compared"
VALIDATION_CHANGED = "validation_changed"


@dataclass(frozen=True, kw_only=True)
class ValidationRule:
    """When all clusters evaluate, and when they give up. It must be equal on all clusters."""

    is_due: Callable[[Progress, int], bool] | None = None
    """Whether the step that has just ended is evaluated, given the progress and `Progress.full_steps` before it."""
    patience: int | None = None
    """See `train.early_stopping_patience`."""
    threshold: float = 0.0
    """The amount by which an evaluation must improve on the best one to restore the patience."""

    @staticmethod
    def of(train: TrainConfig) -> ValidationRule:
        """Return the rule that `train.eval_every` and `train.early_stopping_patience` set."""
        every = train.eval_every
        is_due = (lambda progress, _: progress.step % every == 0) if every else None
        return ValidationRule(is_due=is_due, patience=train.early_stopping_patience)


class BestSave(Enum):
    """Which clusters save a step because of its evaluation."""

    NO_CLUSTER = auto()
    THIS_CLUSTER = auto()
    ALL_CLUSTERS = auto()


@dataclass(frozen=True, kw_only=True)
class Result:
    """What one cluster has measured. `weight` is its share of the fleet's mean, such as a number of tokens."""

    value: float
    weight: int
    metric: str = LOSS
    greater_is_better: bool = False
    dataset: str = ""
    mismatch: str = ""


@dataclass(frozen=True)
class _Offer:
    """What one cluster contributes to a decision."""

    result: Result | None
    record: ValidationRecord
    listing: Listing


_OFFER = TypeAdapter(_Offer)


class Validation:
    """Keeps `Progress.validation` current, and labels the checkpoint of an evaluated step.

    Args:
        describe_mismatch: says how the model differs from an export of the current step, or returns an empty string.

    Raises:
        ConfigError: the rule asks for early stopping, but the clusters have no evaluations in common.
    """

    def __init__(
        self,
        context: RunContext,
        progress: Progress,
        hooks: HookDispatcher,
        saver: Saver,
        rule: ValidationRule,
        describe_mismatch: Callable[[], str],
    ) -> None:
        self._config = context.config
        self._rank = context.rank
        self._directory = context.directory
        self._fabric = context.fabric
        self._progress = progress
        self._hooks = hooks
        self._saver = saver
        self._checkpointer = saver.checkpointer
        self._rule = rule
        self._describe_mismatch = describe_mismatch
        self._is_shared = rule.is_due is not None and self._checkpointer.state.sync.has_common_step
        self._result: Result | None = None
        self._result_step = 0
        self._full_steps = 0
        if rule.patience is not None and not self._is_shared:
            raise ConfigError(
                "train.early_stopping_patience: all clusters must evaluate at the same steps to stop together; set "
                "train.eval_every, or the same eval_strategy for the Trainer of every cluster"
            )

    def before_step(self) -> None:
        """Forget the evaluation of the previous weights. Not collective."""
        self._result = None
        self._checkpointer.evaluation = None
        self._full_steps = self._progress.full_steps

    def report(self, result: Result) -> None:
        """Enter the current step with `result`, unless it has one already. Not collective."""
        if self._result is not None and self._result_step == self._progress.step:
            return
        mismatch = self._describe_mismatch()
        # Before the first sync, an export would have none of the training that the result shows.
        if not mismatch or any(self._progress.merged_by.values()):
            self._result = replace(result, mismatch=mismatch)
            self._result_step = self._progress.step

    def after_step(self, *, is_last: bool) -> BestSave:
        """Judge the current step. Collective over the fleet at the rule's steps, and otherwise over the cluster."""
        is_due = self._rule.is_due
        if self._config.train.is_diagnostic:
            return BestSave.NO_CLUSTER
        if self._result_step != self._progress.step:  # the script has evaluated before the step
            self._result = None
        if self._is_shared:
            assert is_due is not None
            if not is_last and not is_due(self._progress, self._full_steps):
                return BestSave.NO_CLUSTER
        elif self._result is None:
            return BestSave.NO_CLUSTER
        attempts = self._config.fabric.max_retries + 1
        agreement = Agreement(self._fabric, self._progress.step, attempts=attempts, alone=not self._is_shared)
        try:
            gathered = agreement.gather(self._offer())
        except SaveInterruptedError as error:
            self._skip(f"the clusters could not exchange their results: {error}")
            return BestSave.NO_CLUSTER
        offers = {
            self._fabric.names[cluster]: _OFFER.validate_python(offer)
            for cluster, offer in sorted(gathered.items())
        }
        if not self._judge(offers, is_last=is_last):
            return BestSave.NO_CLUSTER
        return BestSave.ALL_CLUSTERS if self._is_shared else BestSave.THIS_CLUSTER

    def _offer(self) -> Any:
        record = ValidationRecord.from_json(self._progress.validation)
        pending = self._checkpointer.writer.pending
        if pending is not None and pending.step in record.best_steps:
            self._saver.tracker.finish()
        name = self._rank.cluster
        pieces = []
        if self._rank.is_first and self._config.train.saves_best:
            stored = list_folder(self._directory / "checkpoints", Kind.DISK, name, name)
            pieces = [piece for piece in stored if piece.evaluation is not None]
        listing = Listing(cluster=name, location=str(self._directory), pieces=tuple(pieces))
        # The JSON mode of pydantic would turn NaN into null.
        offer = _OFFER.dump_python(_Offer(None, record, listing), mode="json")
        return offer | {"result": self._result and vars(self._result)}

    def _judge(self, offers: Mapping[str, _Offer], *, is_last: bool) -> bool:
        """Update the record, and return whether the step is the best of those that are stored."""
        step = self._progress.step
        training = [self._fabric.names[cluster] for cluster in self._fabric.contributing]
        results = {
            name: offer.result
            for name, offer in offers.items()
            if name in training and offer.result is not None and offer.result.weight > 0
        }
        if not results:
            return False
        record = offers[next(iter(results))].record
        datasets = {name: result.dataset for name, result in results.items()}
        if unread := record.find_unread_data(datasets, self._fabric.names):
            self._skip(f"its evaluation lacks the validation data of cluster {join_names(unread)}")
            return False
        state = self._checkpointer.state
        lacks_experts = state.parts_of(training) != state.parts_of(self._fabric.names)
        if lacks_experts and state.masks_lost_experts:
            self._skip("the experts of an absent cluster were masked")
            return False
        evaluation = _combine(step, results)
        if lacks_experts:
            evaluation = replace(
                evaluation, mismatch="frozen replicas stood in for the experts of an absent cluster"
            )
        spacing = self._config.sync.every  # until the next sync, the global weights cannot improve
        if not math.isfinite(evaluation.value):
            self._skip(f"its validation {evaluation.metric} is {evaluation.value}")
            self._publish(record.with_miss(step, spacing=spacing))
            return False
        record = self._with_datasets(record, evaluation, datasets)
        record = record.with_evaluation(evaluation, threshold=self._rule.threshold, spacing=spacing)
        if self._config.train.saves_best and (record.best_steps or not is_last):
            catalog = Catalog(tuple(offer.listing for offer in offers.values()), frozenset(offers))
            record = record.with_best_steps(evaluation, catalog, self._checkpointer.identity)
        else:
            record = replace(record, best_steps=())
        self._checkpointer.evaluation = evaluation
        self._publish(record)
        return step in record.best_steps

    def _with_datasets(
        self, record: ValidationRecord, evaluation: Evaluation, datasets: dict[str, str]
    ) -> ValidationRecord:
        best = record.best
        if best is None or best.series == evaluation.series:
            return replace(record, datasets=record.datasets | datasets)
        self._hooks.log_event(
            VALIDATION_CHANGED,
            f"warning: the validation data or its metric has changed, so step {best.step:,} ({best.describe()}) no "
            "longer counts as the best step, and its checkpoint is no longer kept",
        )
        return replace(record, datasets=datasets)

    def _publish(self, record: ValidationRecord) -> None:
        """Make `record` part of the progress. If the patience is exhausted, the next step becomes the last one.

        That step ends the run as any last step does: with the final sync, vote, evaluation and checkpoint.
        """
        progress = self._progress
        patience = self._rule.patience
        is_exhausted = patience is not None and record.misses >= patience
        if is_exhausted and not record.stop_step and progress.step + 1 < progress.last_step:
            record = replace(record, stop_step=progress.step + 1)
        progress.validation = record.to_json()

    def _skip(self, reason: str) -> None:
        self._hooks.log_event(
            NOT_COMPARED, f"step {self._progress.step} cannot be the best step, because {reason}"
        )


def _combine(step: int, results: Mapping[str, Result]) -> Evaluation:
    first = next(iter(results.values()))
    value = first.value
    if any(result.value != value for result in results.values()):
        total = sum(result.weight for result in results.values())
        value = sum(result.value * result.weight for result in results.values()) / total
    datasets = sorted(dataset_names({name: result.dataset for name, result in results.items()}))
    return Evaluation(
        step=step,
        value=value,
        metric=first.metric,
        greater_is_better=first.greater_is_better,
        series=short_hash([first.metric, first.greater_is_better, datasets]),
        mismatch=max(result.mismatch for result in results.values()),
    )
