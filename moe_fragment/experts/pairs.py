"""Sorts the token-expert pairs of a rank by expert, and sums their results by token.

The host needs the number of pairs to size the buffers, and reading that number would make it wait for the device. If
the number is unknown, the buffers have a row for each choice of each token. The rows of experts that are computed
elsewhere are then padding at the end. Grouped matmuls skip these rows and leave their outputs uninitialized.

Shape suffixes: T tokens, K experts per token, D model width, E experts of this rank, P rows.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple

import torch
import torch.nn.functional as F


class Pairs(NamedTuple):
    """Token-expert pairs, sorted by expert."""

    position_P: torch.Tensor
    """The index of each pair in the flattened [T, K] choices of the router."""
    token_P: torch.Tensor
    slot_P: torch.Tensor
    """The index of each pair's expert. It is E for padding."""
    ends_E: torch.Tensor
    """The cumulative numbers of pairs of the experts, in int32."""
    is_padding_P1: torch.Tensor | None
    order_P: torch.Tensor | None
    """The rows in the order of the router's choices. The pairs of a chunk have neither this nor `starts_T`."""
    starts_T: torch.Tensor | None
    """Where each token's rows begin in `order_P`."""


@dataclass(frozen=True)
class Chunk:
    """The pairs of consecutive experts. Slots and cumulative counts start at the first of these experts."""

    pairs: Pairs
    experts: slice | None = None
    """None stands for all experts."""


def sort_pairs(slots_TK: torch.Tensor, experts: int, count: int | None) -> Pairs:
    """Return the pairs whose slot is below `experts`. `count` is their number, or None to pad them to T * K rows."""
    # A radix sort takes a pass for each byte of its keys.
    slot_P, position_P = slots_TK.flatten().int().sort(stable=True)
    slot_P = slot_P[:count]
    position_P = position_P[:count]
    slots_E = torch.arange(experts, dtype=torch.int32, device=slots_TK.device)
    ends_E = torch.searchsorted(slot_P, slots_E, right=True, out_int32=True)
    is_padding_P1 = (slot_P == experts).unsqueeze(1) if count is None else None
    token_P = position_P // slots_TK.shape[1]
    return Pairs(
        position_P, token_P, slot_P, ends_E, is_padding_P1, *_order_by_token(position_P, *slots_TK.shape)
    )


def _order_by_token(position_P: torch.Tensor, tokens: int, top_k: int) -> tuple[torch.Tensor, torch.Tensor]:
    """Return `order_P` and `starts_T`, which the sums of the forward and the backward pass share."""
    starts_T = torch.arange(0, tokens * top_k, top_k, device=position_P.device)
    if len(position_P) == tokens * top_k:
        row_P = torch.arange(len(position_P), device=position_P.device)
        return torch.empty_like(row_P).scatter_(0, position_P, row_P), starts_T
    sorted_P, order_P = position_P.sort()
    return order_P, torch.searchsorted(sorted_P, starts_T)


def split_pairs(pairs: Pairs, rows: int | None) -> list[Chunk]:
    """Split `pairs` between experts into non-empty chunks of about `rows` rows. With None, do not split them."""
    if not len(pairs.slot_P):
        return []
    if rows is None or len(pairs.slot_P) <= rows:
        return [Chunk(pairs)]
    ends = pairs.ends_E.tolist()
    chunks = []
    first_expert = 0
    start = 0
    for expert, end in enumerate(ends):
        if end - start >= rows or start < end == ends[-1]:
            experts = slice(first_expert, expert + 1)
            part = Pairs(
                pairs.position_P[start:end],
                pairs.token_P[start:end],
                pairs.slot_P[start:end] - first_expert,
                pairs.ends_E[experts] - start,
                is_padding_P1=None,
                order_P=None,
                starts_T=None,
            )
            chunks.append(Chunk(part, experts))
            first_expert = expert + 1
            start = end
    return chunks


def zero_padding(rows: torch.Tensor, pairs: Pairs) -> torch.Tensor:
    """Overwrite the padding of a matrix that has one row per pair with zeros, and return the matrix."""
    return rows if pairs.is_padding_P1 is None else rows.masked_fill_(pairs.is_padding_P1, 0)


def sum_chunks(results: Iterable[tuple[Chunk, torch.Tensor]], like_TD: torch.Tensor) -> torch.Tensor:
    """Sum the rows that were computed for each chunk by token. The result has the shape and dtype of `like_TD`."""
    dtype = torch.promote_types(like_TD.dtype, torch.float32)
    total_TD = None
    for chunk, rows_PD in results:
        if chunk.experts is None:
            rows_PD = zero_padding(rows_PD.to(like_TD.dtype), chunk.pairs)
            return _sum_rows(rows_PD, chunk.pairs)
        if total_TD is None:
            total_TD = like_TD.new_zeros(like_TD.shape, dtype=dtype)
        # Pairs are split only on the CPU, where `index_add_` is deterministic.
        total_TD.index_add_(0, chunk.pairs.token_P, rows_PD.to(dtype))
    return like_TD.new_zeros(like_TD.shape) if total_TD is None else total_TD.to(like_TD.dtype)


def gather_and_sum(
    rows_PD: torch.Tensor, pairs: Pairs, like_TK: torch.Tensor, dtype: torch.dtype
) -> torch.Tensor:
    """Sum rows without padding by token, in a form that the compiler fuses into one kernel."""
    if not torch.compiler.is_dynamo_compiling():
        return _sum_rows(rows_PD.to(dtype), pairs)
    device = rows_PD.device
    rows = torch.arange(rows_PD.shape[0], device=device)
    row_TK = torch.full((like_TK.numel(),), -1, device=device).scatter(0, pairs.position_P, rows)
    exact = torch.promote_types(dtype, torch.float32)
    terms = [
        rows_PD[row_T.clamp(min=0)].to(exact).where(row_T.unsqueeze(1) >= 0, 0)
        for row_T in row_TK.view(like_TK.shape).unbind(1)
    ]
    return sum(terms[1:], terms[0]).to(dtype)


def _sum_rows(rows_PD: torch.Tensor, pairs: Pairs) -> torch.Tensor:
    """Add each token's rows in the order of the router's choices, in at least fp32 and without atomic additions."""
    order_P = pairs.order_P
    starts_T = pairs.starts_T
    assert order_P is not None
    assert starts_T is not None
    if not len(rows_PD):
        return rows_PD.new_zeros(len(starts_T), rows_PD.shape[1])

    def add(rows: torch.Tensor) -> torch.Tensor:
        return F.embedding_bag(order_P, rows.detach(), starts_T, mode="sum").to(rows_PD.dtype)

    if rows_PD.is_cpu and rows_PD.dtype == torch.bfloat16:  # this kernel rounds differently from `sum`
        return torch.cat([add(columns.float()) for columns in rows_PD.split(128, dim=1)], dim=1)
    return add(rows_PD)
