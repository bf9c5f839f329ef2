"""The newest global copies that anybody has, brought to all clusters, when those that push and pull have met."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import torch

from moe_fragment.fabric import Fabric
from moe_fragment.fabric.collectives import all_reduce


@dataclass(frozen=True)
class Newest:
    """What clusters go on from.

    Attributes:
        host: the cluster that is to host the syncer: the one that has if it is there, else one with the newest copies.
        copies: fp32 per fragment, of this gateway's interval.
        counts_FC: theirs, see `Served`.
        steps: that each cluster is at, by index.
    """

    host: int
    copies: list[torch.Tensor]
    counts_FC: torch.Tensor
    steps: dict[int, int]


def newest_copies(
    fabric: Fabric, held: Sequence[tuple[torch.Tensor, torch.Tensor]], *, step: int, serves: bool
) -> Newest:
    """Collective over the fleet. If an exchange fails, which the next verdict says, the result has no meaning.

    Args:
        fabric: of this rank.
        held: a copy of each fragment, and its counts.
        step: that this cluster is at.
        serves: whether this gateway has hosted the syncer.
    """
    told = torch.zeros(fabric.clusters, 2 + len(held) * fabric.clusters, dtype=torch.int64)
    told[fabric.cluster] = torch.cat([torch.tensor([step, serves]), *(counts for _, counts in held)])
    told = _sum(fabric, told.view(-1)).view(told.shape)[[*fabric.present]]
    steps, served = told[:, 0].tolist(), told[:, 1].tolist()
    counts_PFC = told[:, 2:].view(len(told), len(held), -1)
    read_PF = counts_PFC.sum(2)
    host = max(range(len(told)), key=lambda at: (served[at], int(read_PF[at].sum())))
    newest_F = read_PF.argmax(0).tolist()
    copies = []
    for at, (copy, _) in zip(newest_F, held, strict=True):
        gives = fabric.present[at] == fabric.cluster
        copies.append(_sum(fabric, copy.clone() if gives else torch.zeros_like(copy)))
    return Newest(
        fabric.share(fabric.present[host]),
        copies,
        counts_PFC[newest_F, range(len(held))],
        dict(zip(fabric.present, steps, strict=True)),
    )


def _sum(fabric: Fabric, values: torch.Tensor) -> torch.Tensor:
    """Sum over the clusters' gateways of a rail, [n], in place; as it is on other ranks."""
    if fabric.is_gateway:
        fabric.collective(all_reduce, values, "trunk", fabric.present).wait()
    return values
