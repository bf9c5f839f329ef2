"""Token permutation for an all-to-all: one row per token and destination (a cluster, or a rank within one).

Legend: T tokens, K experts per token, D model width, P destinations, N rows sorted by destination.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch


def wanted_rows(destination_TK: torch.Tensor, destinations: int, skip: int) -> torch.Tensor:
    """Return a mask [P, T] of the destinations that hold any of each token's experts, except destination `skip`."""
    wanted_TP = torch.zeros(
        destination_TK.shape[0], destinations, dtype=torch.bool, device=destination_TK.device
    )
    wanted_TP.scatter_(1, destination_TK, True)
    wanted_TP[:, skip] = False
    return wanted_TP.t()


def group_rows(
    wanted_PT: torch.Tensor, destination_TK: torch.Tensor, rows: int
) -> tuple[torch.Tensor, torch.Tensor]:
    """List the N = `rows` (destination, token) pairs that are True in `wanted_PT`, sorted by destination.

    Returns each pair's token index [N], and a mask [N, K] of which of the token's K experts are at that destination.
    """
    destination_N, token_N = true_at(wanted_PT, rows).unbind(1)
    return token_N, destination_TK[token_N] == destination_N[:, None]


def true_at(mask: torch.Tensor, count: int) -> torch.Tensor:
    """Return `mask.nonzero()` without a device synchronization, given the number of true elements."""
    return mask.nonzero_static(size=count)


def occurrences(indices: torch.Tensor, size: int) -> torch.Tensor:
    """Count how often each index below `size` occurs. Unlike `bincount`, this does not synchronize the device."""
    flat = indices.reshape(-1)
    return torch.zeros(size, dtype=torch.int64, device=flat.device).scatter_add_(
        0, flat, torch.ones_like(flat)
    )


def add_rows(
    total_TD: torch.Tensor, token_N: torch.Tensor, rows_ND: torch.Tensor, sent: Sequence[int]
) -> None:
    """Add `rows_ND` to `total_TD[token_N]` in place, one destination at a time so that the sum is deterministic."""
    for tokens, rows in zip(token_N.split(sent), rows_ND.split(sent), strict=True):
        total_TD.index_add_(0, tokens, rows)
