"""Runs a user's loss function on any back end. Shape suffixes: B sequences, S tokens per sequence."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Literal

import torch

from moe_fragment.backends.base import Backend
from moe_fragment.backends.totals import DeviceTotals, LossTotals
from moe_fragment.codecs import staging
from moe_fragment.data.batch import IGNORED, Batch
from moe_fragment.data.collated import BatchGroup, CollatedBatch, to_batch, to_device
from moe_fragment.models.loss import Criterion
from moe_fragment.schema import ConfigError

LossFunction = Callable[..., torch.Tensor | tuple[torch.Tensor, Mapping[str, torch.Tensor]]]
"""Maps the labels' log-probabilities and the batch to unreduced losses, and optionally to metrics of the same shape."""
LossUnit = Literal["token", "sample"]


class MicroBatch:
    """One micro-batch, both as the data source collated it (`originals`) and as the model takes it (`batch`).

    Args:
        data: a `Batch`, a transformers-style batch, or a `BatchGroup` of the latter.
        samples: the number of the dataset's rows in it. Only training with a loss per sample needs it.
    """

    def __init__(self, data: Any, samples: int = 0) -> None:
        self.samples = samples
        self.reference_BS: torch.Tensor | None = None
        """The reference model's log-probabilities of the labels of `batch`, if the loss needs them."""
        self.originals = data.batches if isinstance(data, BatchGroup) else [data]
        self._collated: list[CollatedBatch] = []
        if len(self.originals) == 1 and isinstance(self.originals[0], Batch):
            self.batch = self.originals[0]
        else:
            self._collated = [CollatedBatch(original) for original in self.originals]
            self.batch = to_batch(self._collated)

    def align(self, values_BS: torch.Tensor) -> list[torch.Tensor]:
        """Rearrange one value per label of `batch` like the labels of each of the `originals`."""
        if not self._collated:
            return [values_BS]
        parts = values_BS.split([len(collated.lengths) for collated in self._collated])
        return [collated.align(part) for collated, part in zip(self._collated, parts, strict=True)]


@dataclass(frozen=True)
class Objective:
    """A loss function, and the unit over which it is averaged. Without a function, the loss is cross-entropy."""

    loss_fn: LossFunction | None = None
    per: LossUnit = "token"
    reference: bool = False
    """Whether the function takes the reference model's log-probabilities as its third argument."""

    def __post_init__(self) -> None:
        if self.per not in ("token", "sample"):
            raise ConfigError(f"per: expected 'token' or 'sample', got {self.per!r}")
        if self.loss_fn is None and self.per != "token":
            raise ConfigError("per='sample' needs a loss_fn, because the default loss is a mean over tokens")
        if self.loss_fn is None and self.reference:
            raise ConfigError(
                "reference=True needs a loss_fn, because the default loss has no reference model"
            )

    def train(
        self, backend: Backend, micro_batches: Sequence[MicroBatch], expected_tokens: float
    ) -> LossTotals:
        """Run the forward and backward passes of one step, and return this rank's part of the sums."""
        return self._run(partial(backend.run, expected_tokens=expected_tokens), backend, micro_batches)

    def evaluate(self, backend: Backend, micro_batches: Sequence[MicroBatch]) -> LossTotals:
        """Run forward passes in eval mode, and return this rank's part of the sums."""
        return self._run(backend.evaluate, backend, micro_batches)

    def _run(
        self, run: Callable[..., tuple[float, float]], backend: Backend, micro_batches: Sequence[MicroBatch]
    ) -> LossTotals:
        batches = [micro_batch.batch for micro_batch in micro_batches]
        if self.loss_fn is None:
            tokens, loss = run(batches)
            return LossTotals(tokens, loss, tokens)
        if self.reference:
            with backend.reference.activated():
                references = backend.log_probs(batches)  # empty on pipeline stages that compute no loss
            for micro_batch, reference_BS in zip(micro_batches, references, strict=False):
                micro_batch.reference_BS = reference_BS
        totals = DeviceTotals()
        run(batches, criteria=[self._criterion(micro_batch, totals) for micro_batch in micro_batches])
        return totals.read() if backend.reports_loss else LossTotals()

    def _criterion(self, micro_batch: MicroBatch, totals: DeviceTotals) -> Criterion:
        sequence_weight = None
        if self.per == "sample":
            sequence_weight = micro_batch.samples / len(micro_batch.batch.spans())
        return Criterion(partial(self._summed_loss, micro_batch, totals), sequence_weight)

    def _summed_loss(
        self, micro_batch: MicroBatch, totals: DeviceTotals, log_probs_BS: torch.Tensor
    ) -> torch.Tensor:
        """Call the loss function, add its results to `totals`, and return the sum to backpropagate."""
        assert self.loss_fn is not None
        # Every rank must run the whole backward pass, even if its loss does not depend on the model.
        loss = log_probs_BS[:0].sum()
        if micro_batch.batch.filler:
            return loss
        device = log_probs_BS.device
        masks = micro_batch.align(micro_batch.batch.labels != IGNORED)
        parts = micro_batch.align(log_probs_BS)
        columns = [micro_batch.originals, parts, masks]
        if micro_batch.reference_BS is not None:
            columns.append(micro_batch.align(micro_batch.reference_BS))
        for original, part_BS, is_label_BS, *reference in zip(*columns, strict=True):
            result = self.loss_fn(part_BS, to_device(original, device), *reference)
            losses, metrics = self._unpack(result, part_BS)
            tokens = is_label_BS.sum()
            if self.per == "token":  # Indexing with the mask would wait for the device.
                counted_BS = staging.to_device(is_label_BS, device)
                losses = losses.where(counted_BS, 0)
                metrics = {name: values.detach().where(counted_BS, 0) for name, values in metrics.items()}
            loss = loss + losses.sum()
            sums = {name: values.detach().sum(dtype=torch.float64) for name, values in metrics.items()}
            terms = tokens if self.per == "token" else len(losses)
            totals.add(tokens, losses.detach().sum(dtype=torch.float64), terms, sums)
        return loss

    def _unpack(
        self, result: Any, log_probs_BS: torch.Tensor
    ) -> tuple[torch.Tensor, Mapping[str, torch.Tensor]]:
        """Return the losses and metrics in the result of the loss function, after checking their shapes."""
        has_metrics = isinstance(result, tuple) and len(result) == 2 and isinstance(result[1], Mapping)
        losses, metrics = result if has_metrics else (result, {})
        if not isinstance(losses, torch.Tensor) or not (
            losses.shape == log_probs_BS.shape if self.per == "token" else losses.dim() == 1
        ):
            raise ConfigError(
                f"loss_fn returned {_describe(losses)} with per={self.per!r}. Return unreduced losses: "
                f"{_describe(log_probs_BS)} with per='token', or a vector with per='sample'"
            )
        for name, values in metrics.items():
            if not isinstance(values, torch.Tensor) or values.shape != losses.shape:
                raise ConfigError(
                    f"loss_fn returned {_describe(values)} as metric {name!r}; expected {_describe(losses)}, "
                    "like the losses"
                )
        return losses, metrics


def _describe(value: object) -> str:
    if not isinstance(value, torch.Tensor):
        return f"a value of type {type(value).__name__}"
    return f"a tensor of shape {list(value.shape)}" if value.dim() else "a scalar"
