"""Finds the documents of a batch on the host, and prepares the indices that attention kernels need.

A document is a run of tokens that attend only to each other. Documents cover the flattened batch, padding included.

Shape suffixes: B rows, S tokens per row, T all tokens (B * S), N documents.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property
from itertools import accumulate, pairwise
from typing import NamedTuple

import torch
from torch import Tensor

from moe_fragment.codecs.staging import to_device

_SMALLEST_BUCKET = 64
_LARGEST_BUCKET_STEP = 512


class Buckets(NamedTuple):
    """Documents that are sorted by length and padded to a few distinct lengths."""

    lengths: list[int]
    sources: Tensor
    """For each padded position, the token that fills it."""
    positions_T: Tensor
    """For each token, its padded position."""


class Documents:
    """The documents of one forward pass. Each index is copied to the device once, without waiting for it.

    Args:
        lengths: the number of tokens in each document.
        device: where the model runs.
        left_padding_BS: True at left padding, which attends to nothing. None if there is none.
    """

    def __init__(
        self, lengths: Sequence[int], device: torch.device, left_padding_BS: Tensor | None = None
    ) -> None:
        self.lengths = list(lengths)
        self.longest = max(lengths)
        self.offsets = [0, *accumulate(lengths)]
        self.device = device
        self.left_padding_BS = None if left_padding_BS is None else to_device(left_padding_BS, device)
        self._positions_by_gap: dict[int, Tensor] = {}

    @staticmethod
    def from_positions(
        positions_BS: Tensor, device: torch.device, is_token_BS: Tensor | None = None
    ) -> Documents:
        """Start a document wherever a position does not follow its predecessor, as transformers does.

        The tensors are on the host. If `is_token_BS` is given, each row's right padding is a single document.
        """
        restarts = positions_BS.diff() != 1
        if is_token_BS is not None:
            restarts &= is_token_BS[:, :-1]
        return Documents(_lengths(restarts), device)

    @staticmethod
    def from_padding(is_token_BS: Tensor, device: torch.device) -> Documents | None:
        """Return the documents of a padding mask on the host, or None if a row has padding between its tokens.

        Right padding stays in the document before it, because no token attends to later positions.
        """
        restarts = is_token_BS[:, 1:] & ~is_token_BS[:, :-1]
        if (restarts.sum(1) + is_token_BS[:, 0] > 1).any():
            return None
        left_padding_BS = is_token_BS.cumsum(1) == 0
        return Documents(_lengths(restarts), device, left_padding_BS if left_padding_BS.any() else None)

    def are_rows(self, rows: int) -> bool:
        """Return whether each row of a batch is one document, so that attention only has to be causal."""
        return len(self.lengths) == rows and self.left_padding_BS is None

    @cached_property
    def host_cu_seq_lens(self) -> Tensor:
        """The `offsets` as int32 on the host."""
        return torch.tensor(self.offsets, dtype=torch.int32)

    @cached_property
    def cu_seq_lens(self) -> Tensor:
        """The `offsets` as int32 on the device, as variable-length kernels take them."""
        return to_device(self.host_cu_seq_lens, self.device)

    @cached_property
    def starts_T(self) -> Tensor:
        """For each token, the index of the first token of its document."""
        starts_N = torch.tensor(self.offsets[:-1])
        return to_device(starts_N.repeat_interleave(torch.tensor(self.lengths)), self.device)

    @cached_property
    def buckets(self) -> Buckets | None:
        """The arrangement of the documents in buckets, or None if they are arranged like that already."""
        order = sorted(range(len(self.lengths)), key=self.lengths.__getitem__)
        lengths = [_bucket_length(self.lengths[document]) for document in order]
        if lengths == self.lengths:
            return None
        sources = []
        positions_T = torch.empty(self.offsets[-1], dtype=torch.long)
        position = 0
        for document, length in zip(order, lengths, strict=True):
            start, end = self.offsets[document : document + 2]
            sources.append(start + torch.arange(length) % (end - start))
            positions_T[start:end] = position + torch.arange(end - start)
            position += length
        return Buckets(
            lengths, to_device(torch.cat(sources), self.device), to_device(positions_T, self.device)
        )

    def positions_with_gaps(self, gap: int) -> Tensor:
        """Return each token's position in a row that has `gap` unused positions between documents."""
        if gap not in self._positions_by_gap:
            document_T = torch.repeat_interleave(torch.tensor(self.lengths))
            positions_T = torch.arange(len(document_T)) + gap * document_T
            self._positions_by_gap[gap] = to_device(positions_T, self.device)
        return self._positions_by_gap[gap]

    def visible(self, queries: slice, keys: slice, window: int | None) -> Tensor:
        """Return a boolean [queries, keys] mask that is True where a query attends to a key."""
        rows = torch.arange(queries.start, queries.stop, device=self.device).unsqueeze(1)
        columns = torch.arange(keys.start, keys.stop, device=self.device)
        first = self.starts_T[queries].unsqueeze(1)
        if window is not None:
            first = first.maximum(rows - (window - 1))
        return (first <= columns) & (columns <= rows)


def _lengths(restarts: Tensor) -> list[int]:
    """Return the documents' lengths. `restarts` [B, S - 1] marks their starts after the first token of each row."""
    is_start_T = torch.cat([restarts.new_ones(len(restarts), 1), restarts], dim=1).flatten()
    offsets = [*is_start_T.nonzero().flatten().tolist(), len(is_start_T)]
    return [end - start for start, end in pairwise(offsets)]


def _bucket_length(length: int) -> int:
    """Round a short length up to a power of two, and a long one to a multiple of `_LARGEST_BUCKET_STEP`."""
    power_of_two = 1 << (length - 1).bit_length()
    step = min(max(power_of_two, _SMALLEST_BUCKET), _LARGEST_BUCKET_STEP)
    return -(-length // step) * step
