"""`Step`: the handle through which a training loop reads its batches and runs its backward passes."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext
from types import TracebackType
from typing import Any, Protocol

import torch

from moe_fragment.backends.objective import LossFunction, LossUnit, MicroBatch, Objective
from moe_fragment.backends.totals import DeviceTotals, LossTotals
from moe_fragment.data.collated import BatchGroup
from moe_fragment.fabric import FAILED, OK, FleetError
from moe_fragment.observe.step_time import Phase
from moe_fragment.runtime.optimizer_step import StepExecutor, StepReport
from moe_fragment.sync.report import SyncReport

Ranges = Sequence[tuple[int, int]]


class BatchSource(Protocol):
    """Seekable training data of one cluster. `FleetManager.prepare` adapts a `DataLoader` to this protocol."""

    @property
    def fingerprint(self) -> str:
        """A string that identifies the training data.

        The fingerprint is saved in checkpoints. Resuming with a different fingerprint logs a warning.
        """

    def read(self, start: int, count: int, ranges: Ranges) -> list[Any]:
        """Return this rank's micro-batches. Equal arguments must return equal samples.

        Args:
            start: index of the step's first sample in the cluster's sample order.
            count: number of samples that the whole cluster reads in the step.
            ranges: the half-open range of sample indices of each micro-batch, relative to `start`.
        """


class Step:
    """One attempt at an optimizer step, yielded by `FleetManager.steps`.

    Run all micro-batches inside `with step:`. Leaving the block reduces the gradients, and the clusters vote on whether
    to apply the step. All clusters then either clip the gradients and call the optimizer, or discard the gradients.
    With local steps and no token traffic, each cluster decides alone.

    Attributes:
        index: number of steps completed before this one.
        learning_rate: learning rate of the optimizer's first parameter group in this step.
        report: outcome, loss, gradient norm and timings; valid after the block.
        syncs: results of the outer steps that followed this step.
        metrics: the cluster's timing, routing and compression metrics by name; valid after the block.
        loss_metrics: the cluster's mean of each metric that the loss function of `forward_backward` returned.
        error: the failure that ended the attempt, if any. `FleetManager.steps` recovers from it or raises it.
    """

    def __init__(
        self,
        index: int,
        learning_rate: float,
        executor: StepExecutor,
        totals: LossTotals,
        ranges: Ranges,
        read: Callable[[Ranges], list[Any]],
        scope: AbstractContextManager[Any],
    ) -> None:
        self.index = index
        self.learning_rate = learning_rate
        self.report = StepReport(FAILED, math.nan, 0, math.nan)
        self.syncs: Sequence[SyncReport] = ()
        self.metrics: dict[str, float] = {}
        self.loss_metrics: dict[str, float] = {}
        self._fabric = executor.fabric
        self.error: FleetError | None = None
        self._backend = executor.engine
        self._expected_tokens = executor.expected_tokens
        self._totals = totals
        self._ranges = ranges
        self._read = read
        self._scope = scope
        """Leaving this context runs the remaining stages of `StepRunner.train_step`."""
        self._phases = executor.phases
        self._forward = ExitStack()
        """Holds the forward phase of a script, from `batches` handing out a micro-batch until its `backward`."""
        self._backwards = 0
        self._backward_totals = DeviceTotals()
        self._is_open = False

    @property
    def committed(self) -> bool:
        """Whether the optimizer applied this step. False if the step was skipped or will be retried."""
        return self.report.outcome == OK

    @property
    def loss(self) -> float:
        """The step's mean loss per token or sample, or NaN until the `with step:` block has exited.

        If several clusters run the step synchronously, the mean covers the tokens of all those clusters.
        """
        return self.report.loss

    def __enter__(self) -> Step:
        self._is_open = True
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool:
        self._is_open = False
        self._forward.close()
        try:
            with self._scope:
                self._scope = nullcontext()  # the stages run once
                if error is not None:
                    raise error
                if self._backwards != len(self._ranges):
                    raise self._count_error(self._backwards)
                self._totals.add(self._backward_totals.read())
        except FleetError as failure:
            self.error = failure
        return True  # `FleetManager.steps` raises a `FleetError` later, unless it can recover from it

    def batches(self) -> Iterator[Any]:
        """Yield this rank's micro-batches; run each before taking the next.

        A retry yields the same samples, unless a lost cluster has changed the batch shares.

        A rank without samples gets a placeholder batch, whose loss `backward` ignores. The rank must still run the
        forward and backward passes, because its experts serve the other clusters.
        """
        batches = self._read([(first, end) if first < end else (0, 1) for first, end in self._ranges])
        with self._backend.direct_calls():
            for index, (batch, (first, end)) in enumerate(zip(batches, self._ranges, strict=True)):
                with self._backend.fragmented.micro_batch(index, counted=first < end), self._forward:
                    self._forward.enter_context(self._phases.phase(Phase.FORWARD))
                    yield batch

    def backward(
        self, loss: torch.Tensor, tokens: int | torch.Tensor | None = None, *, samples: int | None = None
    ) -> None:
        """Backpropagate one micro-batch, in place of `loss.backward()` or `engine.backward(loss)`.

        Args:
            loss: mean loss of the micro-batch, not divided by the gradient accumulation steps.
            tokens: number of tokens in that mean. The step optimizes the mean over all tokens of all micro-batches.
                Default: `samples`, or else 1.
            samples: number of samples in `loss`, if it is a mean over samples. `tokens` is then only logged, and
                weights the clusters in an outer step.
        """
        if not self._is_open:
            raise RuntimeError("step.backward() was called outside the step; call it inside `with step:`")
        if self._backwards == len(self._ranges):
            raise self._count_error(self._backwards + 1)
        if (
            self._phases.current is not Phase.FORWARD
        ):  # The script has not taken this micro-batch from `batches`.
            self._phases.omit(Phase.FORWARD)
        self._forward.close()
        first, end = self._ranges[self._backwards]
        if tokens is None:
            tokens = 1 if samples is None else samples
        # A count that is on the device stays there until the step ends.
        weight = _as_count((tokens if samples is None else samples) if first < end else 0)
        self._backwards += 1
        scale = weight.double() * self._backend.accumulation / self._expected_tokens
        with self._backend.backward_pass():
            self._backend.backward(loss.float() * scale.float(), last=self._backwards == len(self._ranges))
        if self._backend.reports_loss:
            summed = loss.detach().double() * weight
            self._backward_totals.add(_as_count(tokens) * (weight != 0), summed, weight, {})

    def forward_backward(
        self, loss_fn: LossFunction | None = None, *, per: LossUnit = "token", reference: bool = False
    ) -> None:
        """Run the forward and backward passes of all micro-batches, in the order that the layout needs.

        Unlike a loop over `batches`, this method supports pipelines and communication overlap, and chunks large
        logits. It adds the load-balancing loss of a new model, and that of a pretrained model on request. Each batch
        is a dict with `input_ids`, and optionally `attention_mask`, `position_ids` and unshifted `labels`, as the
        collators of transformers return it.

        Args:
            loss_fn: called as `loss_fn(log_probs, batch)`. `log_probs` has the shape of the batch's labels. It holds
                each label's log-probability, and 0 where there is no label. The function returns unreduced losses, or
                a tuple of those and a dict of metrics with the same shape. Default: cross-entropy.
            per: `token` if the losses have the shape of `log_probs`, or `sample` for a vector with one loss per row of
                the dataset. The step optimizes their mean over the fleet.
            reference: whether to call `loss_fn(log_probs, batch, reference_log_probs)`. The reference is the model
                without its adapters, or with the initial weights that `FleetManager.build(reference=True)` keeps.
        """
        if self._backwards or not self._is_open:
            raise RuntimeError(
                "step.forward_backward() runs all micro-batches; call it once, inside `with step:`"
            )
        objective = Objective(loss_fn, per, reference)
        totals = objective.train(self._backend, self._micro_batches(), self._expected_tokens)
        self._totals.add(totals)
        if loss_fn is not None:
            self.loss_metrics = totals.over_cluster(self._fabric).mean_metrics
        self._backwards = len(self._ranges)

    def _micro_batches(self) -> list[MicroBatch]:
        sizes = [end - first for first, end in self._ranges]
        batches = self._read(self._ranges)
        if len(batches) < len(sizes):  # a source may omit the empty ranges
            remaining = iter(batches)
            batches = [next(remaining) if size else BatchGroup(()) for size in sizes]
        return [MicroBatch(batch, size) for batch, size in zip(batches, sizes, strict=True)]

    def _count_error(self, calls: int) -> RuntimeError:
        return RuntimeError(
            f"step.backward() was called {calls} times in step {self.index + 1}, but gradient_accumulation_steps is "
            f"{len(self._ranges)}; call it once per micro-batch"
        )


def _as_count(count: int | torch.Tensor) -> torch.Tensor:
    """Return a new int64 scalar: on the device of a tensor, and otherwise on the host."""
    if isinstance(count, torch.Tensor):
        return count.reshape(()).to(torch.int64, copy=True)
    return torch.tensor(int(count), device="cpu")
