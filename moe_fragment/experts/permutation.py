"""One row per (token, destination), whatever a destination is: another cluster, or a rank of this one.

Legend: T tokens, K experts per token, D model width, P places, N rows, sorted by destination.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch


def wanted_rows(where_TK: torch.Tensor, places: int, nowhere: int) -> torch.Tensor:
    """Which places each token's experts are at, bool [P, T]; a row for each.

    Args:
        where_TK: place of each chosen expert, in [0, places).
        places: how many there are.
        nowhere: one that gets no row.
    """
    wanted_TP = torch.zeros(where_TK.shape[0], places, dtype=torch.bool, device=where_TK.device)
    wanted_TP.scatter_(1, where_TK, True)
    wanted_TP[:, nowhere] = False
    return wanted_TP.t()


def group_rows(
    wanted_PT: torch.Tensor, where_TK: torch.Tensor, rows: int
) -> tuple[torch.Tensor, torch.Tensor]:
    """Token of each of so many rows [N], and which of its experts are at the row's destination [N, K]."""
    place_N, token_N = true_at(wanted_PT, rows).unbind(1)
    return token_N, where_TK[token_N] == place_N[:, None]


def true_at(mask: torch.Tensor, count: int) -> torch.Tensor:
    """`mask.nonzero()` of a mask with so many: an accelerator's queue need not be waited for to find out."""
    return mask.nonzero_static(size=count)


def occurrences(indices: torch.Tensor, size: int) -> torch.Tensor:
    """How often each of `size` indices occurs, int64; `bincount` would wait for an accelerator."""
    flat = indices.reshape(-1)
    return torch.zeros(size, dtype=torch.int64, device=flat.device).scatter_add_(
        0, flat, torch.ones_like(flat)
    )


def add_rows(
    total_TD: torch.Tensor, token_N: torch.Tensor, rows_ND: torch.Tensor, sent: Sequence[int]
) -> None:
    """Add each row to its token, in place.

    Destination by destination: from one, no token comes twice, so no result depends on the order of atomics.
    """
    for tokens, rows in zip(token_N.split(sent), rows_ND.split(sent), strict=True):
        total_TD.index_add_(0, tokens, rows)
