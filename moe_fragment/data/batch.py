"""Collates token sequences into micro-batches.

Text and chat datasets use the same sequence format, so they can share a batch. A sequence has S + 1 integers, because
labels are shifted by one. For plain text, these integers are just token ids.

Chat and packed data also store two flags in the high bits of each id. `EXAMPLE_START` marks the first token of an
example, and `NO_LOSS` excludes a token from the loss. Unused positions hold `PADDING`.

Shape suffixes: B is the batch size, S the sequence length, and T the number of tokens without padding.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import pairwise
from typing import Literal

import torch
from torch.nn.utils.rnn import pad_sequence

from moe_fragment.codecs.staging import to_device

IGNORED = -100
"""Label of a position that has no loss."""
EXAMPLE_START = 1 << 29
NO_LOSS = 1 << 30
TOKEN_BITS = EXAMPLE_START - 1
PADDING = -1

Layout = Literal["padded", "flat", "auto"]
"""`padded`: one row per sequence, padded to the longest. `flat`: all sequences in one row without padding, for models
that separate examples by `position_ids`. `auto`: whichever takes less compute under a dense attention mask."""

_ATTENTION_PARITY = 8192
"""Sequence length at which dense attention costs about as much compute as the rest of a layer."""


@dataclass(frozen=True)
class Batch:
    """One micro-batch of one rank.

    A batch on an accelerator keeps its original on the host, so that counts and indices never wait for the device.

    Attributes:
        input_ids: int64 [B, S].
        labels: int64 [B, S], already shifted (label t is the token after input t); IGNORED has no loss.
        attention_mask: int64 [B, S] with 0 at padding. Not needed for padding on the right.
        filler: whether the batch is a placeholder that counts in no statistics.
        position_ids: int64 [B, S], restarting at 0 with each example. None if each row is one example.
        lengths: the token count of each sequence. None for plain text, where each sequence fills its row.
    """

    input_ids: torch.Tensor
    labels: torch.Tensor
    attention_mask: torch.Tensor | None = None
    filler: bool = False
    position_ids: torch.Tensor | None = None
    lengths: tuple[int, ...] | None = None
    _host: Batch | None = field(default=None, init=False, repr=False, compare=False)

    @property
    def tokens(self) -> int:
        """Number of tokens that contribute to the loss."""
        return int((self.on_host().labels != IGNORED).sum())

    @cached_property
    def targets(self) -> tuple[torch.Tensor, torch.Tensor]:
        """The positions in `labels.flatten()` that have a loss, and their labels."""
        labels = self.on_host().labels.flatten()
        positions = (labels != IGNORED).nonzero().flatten()
        return to_device(positions, self.labels.device), to_device(labels[positions], self.labels.device)

    @property
    def input_tokens(self) -> int:
        """Number of input tokens, not counting right padding."""
        return self.input_ids.numel() if self.lengths is None else sum(self.lengths)

    @property
    def is_flat(self) -> bool:
        """Whether several sequences are concatenated in one row of `input_ids`."""
        return self.lengths is not None and len(self.lengths) > len(self.input_ids)

    def token_mask(self) -> torch.Tensor | None:
        """Return a boolean [batch, sequence] mask that is False at right-padding positions.

        Returns None if the batch has no right padding.
        """
        if self.input_tokens == self.input_ids.numel():
            return None
        mask_BS = torch.arange(self.input_ids.shape[1]) < torch.tensor(self.lengths).unsqueeze(1)
        return to_device(mask_BS, self.input_ids.device)

    @cached_property
    def token_positions(self) -> torch.Tensor | None:
        """The positions in `input_ids.flatten()` that are not right padding, or None if there is no such padding."""
        mask_BS = self.on_host().token_mask()
        if mask_BS is None:
            return None
        return to_device(mask_BS.flatten().nonzero().flatten(), self.input_ids.device)

    def spans(self) -> list[slice]:
        """Return one slice per sequence that selects its tokens from `input_ids.flatten()`."""
        rows, width = self.input_ids.shape
        spans, start = [], 0
        for length in self.lengths or [width] * rows:
            spans.append(slice(start, start + length))
            start += length if self.is_flat else width
        return spans

    def sequence_sums(self, values_BS: torch.Tensor) -> torch.Tensor:
        """Sum a per-token tensor over each sequence, whether the sequences are padded or concatenated."""
        if self.lengths is None or not self.is_flat:
            return values_BS.sum(1)
        is_token = torch.arange(max(self.lengths)) < torch.tensor(self.lengths).unsqueeze(1)
        positions_T = to_device(is_token.flatten().nonzero().flatten(), values_BS.device)
        padded = values_BS.new_zeros(is_token.numel()).index_copy(0, positions_T, values_BS.flatten())
        return padded.view(is_token.shape).sum(1)

    def to(self, device: torch.device | str) -> Batch:
        """Return the same batch on `device`. A copy from the host does not wait for the device."""
        device = torch.device(device)
        moved = replace(
            self,
            input_ids=to_device(self.input_ids, device),
            labels=to_device(self.labels, device),
            attention_mask=None if self.attention_mask is None else to_device(self.attention_mask, device),
            position_ids=None if self.position_ids is None else to_device(self.position_ids, device),
        )
        if device.type != "cpu":
            object.__setattr__(moved, "_host", self if self.labels.is_cpu else self._host)
        return moved

    def on_host(self) -> Batch:
        """Return the same batch on the host. Only a batch that was created on a device is copied."""
        if self.labels.is_cpu:
            return self
        return self._host or self.to("cpu")

    def parts(self, count: int) -> list[Batch]:
        """Split this batch into `count` smaller batches, keeping the order of the sequences.

        If there are too few sequences, some of the batches are placeholders with one token and no loss.
        """
        if count == 1:
            return [self]
        if self._host is not None:
            return [part.to(self.labels.device) for part in self._host.parts(count)]
        filler = Batch(self.input_ids[:1, :1], torch.full_like(self.labels[:1, :1], IGNORED), filler=True)
        ids, labels = self.split(self.input_ids, count), self.split(self.labels, count)
        masks = None if self.attention_mask is None else self.split(self.attention_mask, count)
        positions = None if self.position_ids is None else self.split(self.position_ids, count)
        return [
            Batch(
                ids[part],
                labels[part],
                masks[part] if masks else None,
                self.filler,
                positions[part] if positions else None,
                self.lengths[first:end] if self.lengths else None,
            )
            if first < end
            else filler
            for part, (first, end) in enumerate(self._bounds(count))
        ]

    def split(self, values_BS: torch.Tensor, count: int) -> list[torch.Tensor]:
        """Split a per-token tensor [batch, sequence, ...] into `count` pieces.

        The pieces match the batches that `self.parts(count)` returns. A piece that gets no sequence is empty.
        """
        if self.lengths is None or not self.is_flat:
            return [values_BS[first:end] for first, end in self._bounds(count)]
        return list(values_BS.split([sum(self.lengths[first:end]) for first, end in self._bounds(count)], 1))

    def concatenate(self, parts: Sequence[torch.Tensor]) -> torch.Tensor:
        """Concatenate the tensors that `split` produced back into one tensor for the whole batch."""
        return parts[0] if len(parts) == 1 else torch.cat(list(parts), dim=int(self.is_flat))

    def _bounds(self, count: int) -> list[tuple[int, int]]:
        sequences = len(self.lengths or self.input_ids)
        return list(pairwise(-(-sequences * part // count) for part in range(count + 1)))

    @staticmethod
    def of(sequences: torch.Tensor, filler: int, layout: Layout = "padded") -> Batch:
        """Build a micro-batch from sequences of token ids.

        Without sequences, the result is a placeholder with one token and no loss. This lets a rank without data still
        run the model.

        Args:
            sequences: int64 [number of sequences, sequence_length + 1], or [pairs, 2, sequence_length + 1].
            filler: the token id for padding and for the placeholder.
            layout: `padded` gives each sequence its own row, `flat` concatenates all in one row, and `auto` picks the
                cheaper of the two. Ignored for unpacked plain text.
        """
        sequences = sequences.flatten(0, -2)
        if len(sequences) and int(sequences.max()) <= TOKEN_BITS:
            return Batch(sequences[:, :-1].contiguous(), sequences[:, 1:].contiguous())
        inputs, targets = sequences[:, :-1], sequences[:, 1:]
        # The last token of an example predicts nothing, so it is not an input.
        kept = (targets != PADDING) & (targets & EXAMPLE_START == 0)
        lengths = [length for length in kept.sum(1).tolist() if length]
        if not lengths:
            lone = torch.full((1, 1), filler)
            return Batch(lone, torch.full_like(lone, IGNORED), filler=True)
        columns = torch.arange(inputs.shape[1])
        positions_T = (columns - (columns * (inputs & EXAMPLE_START != 0)).cummax(1).values)[kept]
        labels_T = torch.where(targets & NO_LOSS == 0, targets, IGNORED)[kept]
        is_cheaper = _row_cost(sum(lengths)) < len(lengths) * _row_cost(max(lengths))
        rows = [sum(lengths)] if layout == "flat" or (layout == "auto" and is_cheaper) else lengths

        def arrange(values_T: torch.Tensor, padding: int) -> torch.Tensor:
            return pad_sequence(list(values_T.split(rows)), batch_first=True, padding_value=padding)

        return Batch(
            arrange(inputs[kept] & TOKEN_BITS, filler),
            arrange(labels_T, IGNORED),
            position_ids=arrange(positions_T, 0) if int((positions_T == 0).sum()) > len(rows) else None,
            lengths=tuple(lengths),
        )


def _row_cost(length: int) -> int:
    return length * (_ATTENTION_PARITY + length)
