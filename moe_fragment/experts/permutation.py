"""Arranges tokens for the all-to-all that sends them to their experts.

A destination is a cluster, or a rank within a cluster. The send buffer has one row for each (token, destination) pair
to send, sorted by destination.

Shape suffixes: T tokens, K experts per token, D model width, P destinations, N rows of the send buffer.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch


def wanted_rows(destination_TK: torch.Tensor, destinations: int, skip: int) -> torch.Tensor:
    """Return a [destinations, tokens] mask of where each token must be sent.

    A destination is a cluster or a rank. `destination_TK` gives the destination that holds each of a token's K selected
    experts. No token is sent to destination `skip`.
    """
    wanted_TP = torch.zeros(
        destination_TK.shape[0], destinations, dtype=torch.bool, device=destination_TK.device
    )
    wanted_TP.scatter_(1, destination_TK, True)
    wanted_TP[:, skip].zero_()
    return wanted_TP.t()


def group_rows(
    wanted_PT: torch.Tensor, destination_TK: torch.Tensor, rows: int
) -> tuple[torch.Tensor, torch.Tensor]:
    """List the tokens to send in an all-to-all, sorted by destination (a cluster or a rank).

    Args:
        wanted_PT: a [destinations, tokens] mask that is True where a token must be sent.
        destination_TK: the destination that holds each of a token's K selected experts.
        rows: the number of True entries in `wanted_PT`. Each entry becomes one row to send.

    Returns:
        The token index of each row, and a [rows, K] mask of the selected experts that the row's destination holds.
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
    """Add the expert outputs `rows_ND` to `total_TD[token_N]` in place.

    The outputs are grouped by the cluster or rank that computed them, and `sent` holds the group sizes. A token can
    occur in several groups, so the groups are added one at a time to keep the sum deterministic.
    """
    for tokens, rows in zip(token_N.split(sent), rows_ND.split(sent), strict=True):
        if len(tokens):
            total_TD.index_add_(0, tokens, rows)
