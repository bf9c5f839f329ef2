"""Gives all clusters the newest global weights in asynchronous training.

Clusters sync at different times, so their copies of the global weights can differ. The copies are made equal when the
fleet regroups, for example after a cluster joins or leaves.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import torch

from moe_fragment.fabric import Fabric
from moe_fragment.fabric.collectives import all_reduce
from moe_fragment.sync.asynchronous.push import AsyncFragment


@dataclass(frozen=True)
class ReconciledState:
    """The common state from which asynchronous training continues after the clusters regroup.

    A fragment is a group of parameters that are synced together.

    Attributes:
        host: the cluster that runs the parameter server. If the previous host left, the most up-to-date cluster is
            used.
        copies: the fp32 global weights of this rank's shard, one tensor per fragment.
        counts_FC: entry [f, c] is the number of cluster c's sequences that fragment f's weights were trained on.
        steps: maps each cluster's index to its current training step.
    """

    host: int
    copies: list[torch.Tensor]
    counts_FC: torch.Tensor
    steps: dict[int, int]


def reconcile(
    fabric: Fabric,
    fragments: Sequence[AsyncFragment],
    held: Sequence[tuple[torch.Tensor, torch.Tensor]],
    *,
    step: int,
    serves: bool,
) -> ReconciledState:
    """Give every cluster the newest global weights of each model fragment. Collective over the fleet.

    A fragment is a group of parameters that are synced together. If communication fails, the result is undefined. The
    failure is only reported later, when the clusters check with each other that their transfers succeeded.

    Args:
        held: this rank's `(global weights, counts)` for each fragment. `counts[c]` is the number of sequences
            from cluster `c` that the weights were trained on.
        serves: whether this cluster ran the parameter server until now.
    """
    table = torch.zeros(fabric.clusters, 2 + len(held) * fabric.clusters, dtype=torch.int64)
    table[fabric.cluster] = torch.cat([torch.tensor([step, serves]), *(counts for _, counts in held)])
    fabric.run_collective(all_reduce, table.view(-1), "trunk", fabric.present)
    table = torch.tensor(fabric.cluster_broadcast(table[[*fabric.present]].tolist()))
    steps = table[:, 0].tolist()
    served = table[:, 1].tolist()
    counts_PFC = table[:, 2:].view(len(table), len(held), -1)
    consumed_PF = counts_PFC.sum(2)
    host = max(range(len(table)), key=lambda index: (served[index], int(consumed_PF[index].sum())))
    newest_F = consumed_PF.argmax(0).tolist()
    copies = []
    for fragment, index, (copy, _) in zip(fragments, newest_F, held, strict=True):
        is_source = fabric.present[index] == fabric.cluster
        copies.append(fragment.sum_over_fleet(copy.clone() if is_source else torch.zeros_like(copy)))
    return ReconciledState(
        fabric.present[host],
        copies,
        counts_PFC[newest_F, range(len(held))],
        dict(zip(fabric.present, steps, strict=True)),
    )
