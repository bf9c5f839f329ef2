"""Grows the embedding and the LM head of a pretrained model while they are read.

New rows are the mean of the stored rows, which is also the centre of `resize_token_embeddings`' random values. A new
token's logit is then the mean logit, so the model's predictions barely change.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import torch

from moe_fragment.models.pretrained.tensors import ByteReader, LazyTensor

# This also matches the copies in multi-token prediction layers, which an export must keep loadable.
_EMBEDDING_OR_HEAD = re.compile(r"(.*\.)?(\w*embed(_tokens|dings?)?|wte|(lm_)?head)\.(weight|bias)")
_CHUNK_ROWS = 4096


@dataclass(frozen=True)
class GrownTensor:
    """A stored tensor whose first dimension is extended to `rows` with its mean."""

    stored: LazyTensor
    rows: int

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape with the new rows."""
        return (self.rows, *self.stored.shape[1:])

    @property
    def dtype(self) -> torch.dtype:
        """The stored dtype, to which the new rows are rounded."""
        return self.stored.dtype

    def read(self, index: int | None = None) -> torch.Tensor:
        """Read the whole tensor, or only the row `index`."""
        values = self.stored.read()
        # In fp64, the order of summation does not reach the rounded result, which must be equal on all clusters.
        sums = [chunk.sum(0, dtype=torch.float64) for chunk in values.split(_CHUNK_ROWS)]
        mean = (torch.stack(sums).sum(0) / len(values)).to(values.dtype)
        grown = torch.cat([values, mean.expand(self.rows - len(values), *mean.shape)])
        return grown if index is None else grown[index]

    def through(self, reader: ByteReader) -> GrownTensor:
        """Return the same tensor, with all its file reads made through `reader`."""
        return GrownTensor(self.stored.through(reader), self.rows)


def can_grow(name: str, shape: Sequence[int], vocabulary: int) -> bool:
    """Return whether a tensor belongs to an embedding or an LM head of `vocabulary` tokens."""
    return list(shape[:1]) == [vocabulary] and _EMBEDDING_OR_HEAD.fullmatch(name) is not None


def grow_vocabulary(tensors: Mapping[str, LazyTensor], new_ids: range) -> dict[str, LazyTensor]:
    """Return a checkpoint's tensors with rows for the tokens `new_ids`, which follow the stored ones."""
    grown = dict(tensors)
    for key, tensor in tensors.items():
        if new_ids and can_grow(key, tensor.shape, new_ids.start):
            grown[key] = GrownTensor(tensor, new_ids.stop)
    return grown


def as_stored(tensor: LazyTensor) -> LazyTensor:
    """Return a tensor without the rows that `grow_vocabulary` added."""
    return tensor.stored if isinstance(tensor, GrownTensor) else tensor
