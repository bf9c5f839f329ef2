"""Converts the batches of a transformers-style collator to `Batch`, and maps per-token results back to them.

A collator's labels are not shifted, and it may pad on either side. Shape suffixes: B sequences, S their padded length.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch.nn.utils.rnn import pad_sequence

from moe_fragment.codecs import staging
from moe_fragment.data.batch import IGNORED, Batch
from moe_fragment.schema import ConfigError


@dataclass(frozen=True)
class BatchGroup:
    """Batches that were collated separately, and that run as one micro-batch. It may be empty."""

    batches: Sequence[Any]


class CollatedBatch:
    """The sequences of one collated batch, without padding and with shifted labels.

    Args:
        batch: token ids [B, S], or a mapping with `input_ids` and optionally `labels`, `attention_mask` and
            `position_ids`. Without `labels`, every token is a label.
    """

    def __init__(self, batch: Any) -> None:
        columns = _columns(batch)
        ids_BS = columns["input_ids"]
        mask_BS = columns.get("attention_mask", torch.ones_like(ids_BS)).bool()
        self._is_input = mask_BS[:, :-1] & mask_BS[:, 1:]
        if (mask_BS.sum(1) - self._is_input.sum(1) > 1).any():
            raise ConfigError(
                "the batch's attention_mask has padding inside a sequence; pad only at its ends"
            )
        labels = columns.get("labels", ids_BS)[:, 1:].where(self._is_input, IGNORED)
        self._is_input[:, 0] |= ~self._is_input.any(1)  # a sequence without a label keeps its row
        self.lengths: list[int] = self._is_input.sum(1).tolist()
        self.input_ids = self._rows(ids_BS[:, :-1])
        self.labels = self._rows(labels)
        self.position_ids = self._rows(columns["position_ids"][:, :-1]) if "position_ids" in columns else []

    def _rows(self, values: torch.Tensor) -> list[torch.Tensor]:
        return list(values[self._is_input].split(self.lengths))

    def align(self, values: torch.Tensor) -> torch.Tensor:
        """Move each value in this batch's rows of a `Batch` to the position of its label. Other positions get 0."""
        is_token = torch.arange(values.shape[1]) < torch.tensor(self.lengths).unsqueeze(1)
        is_label_BS = torch.nn.functional.pad(self._is_input, (1, 0))
        # Boolean indices would wait for the device.
        indices = torch.stack([mask.flatten().nonzero().flatten() for mask in (is_token, is_label_BS)])
        sources, targets = staging.to_device(indices, values.device)
        kept = values.flatten().index_select(0, sources)
        return values.new_zeros(is_label_BS.numel()).index_copy(0, targets, kept).view(is_label_BS.shape)


def to_batch(collated: Sequence[CollatedBatch]) -> Batch:
    """Return one right-padded `Batch` with a row for each sequence, or a placeholder if there is none."""
    lengths = tuple(length for batch in collated for length in batch.lengths)
    if not lengths:
        return Batch(torch.zeros(1, 1, dtype=torch.long), torch.full((1, 1), IGNORED), filler=True)
    input_ids = [row for batch in collated for row in batch.input_ids]
    labels = [row for batch in collated for row in batch.labels]
    positions = [row for batch in collated for row in batch.position_ids]
    return Batch(
        pad_sequence(input_ids, batch_first=True),
        pad_sequence(labels, batch_first=True, padding_value=IGNORED),
        position_ids=pad_sequence(positions, batch_first=True) if positions else None,
        lengths=lengths,
    )


def to_device(batch: Any, device: torch.device) -> Any:
    """Return a collated batch with its tensors on `device`. A mapping becomes a `dict`."""
    if isinstance(batch, Mapping):
        return {name: to_device(value, device) for name, value in batch.items()}
    if isinstance(batch, torch.Tensor):
        return staging.to_device(batch, device)
    return batch.to(device) if isinstance(batch, Batch) else batch


def _columns(batch: Any) -> dict[str, torch.Tensor]:
    """Return the model's inputs in a collated batch as int64 tensors on the host."""
    given = {"input_ids": batch} if isinstance(batch, torch.Tensor) else batch
    if not isinstance(given, Mapping) or given.get("input_ids") is None:
        found = f"the keys {list(given)}" if isinstance(given, Mapping) else type(given).__name__
        raise ConfigError(
            f"expected each batch to be a dict with `input_ids`, got {found}; change the collate_fn"
        )
    names = ("input_ids", "labels", "attention_mask", "position_ids")
    columns = {name: given[name] for name in names if given.get(name) is not None}
    for name, values in columns.items():
        shape = list(values.shape) if isinstance(values, torch.Tensor) else []
        if len(shape) != 2 or shape[1] < 2 or shape != list(columns["input_ids"].shape):
            raise ConfigError(
                f"the batch's {name} must be a tensor of the common shape [sequences, at least 2 tokens], got "
                f"{shape or type(values).__name__}; change the collate_fn"
            )
    return {name: values.to("cpu", torch.long) for name, values in columns.items()}
