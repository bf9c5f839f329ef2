"""Lookup tables from an MoE layer's expert ids to the clusters and slots that compute them.

A slot is a cluster-local expert index. If this cluster owns n experts, they have slots 0 to n - 1. Slot n stands for
any expert that is not computed here. Higher slots are this cluster's frozen copies of remote experts.

Shape suffixes: T tokens, K experts per token, E experts.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property

import torch

from moe_fragment.placement import Placement


@dataclass(frozen=True)
class LayerPlacement:
    """Lookup tables that say where each expert of one MoE layer is computed.

    `owner_E` maps an expert id to a cluster. `slot_E` maps an expert id to an index among this cluster's experts.
    """

    owner_E: torch.Tensor
    """The cluster that computes each expert, or this cluster if no present cluster holds the expert."""
    slot_E: torch.Tensor
    local: int
    absent_E: torch.Tensor | None = None
    """Mask of the experts that no present cluster holds, or None if all experts are available."""
    replicas: int = 0
    """The number of frozen replicas on this cluster, or 0 if no expert is routed to them."""

    @staticmethod
    def of(
        placement: Placement,
        layer: int,
        cluster: int,
        near: Sequence[int],
        present: Sequence[int] | None = None,
    ) -> LayerPlacement:
        """Build the tables that tell `cluster` where each expert of `layer` is computed.

        An expert runs on `cluster` if that cluster holds it, and otherwise on the nearest live cluster that does.
        `near` lists the clusters by distance. `present` lists the live clusters; None means all.

        The tables also number the n experts on `cluster` from 0 to n - 1. Every other expert gets the number n.
        """
        experts = placement.experts_of(layer, cluster)
        owner_E = torch.tensor(placement.serving(layer, cluster, near, present))
        slot_E = torch.full((placement.num_experts,), len(experts))
        slot_E[list(experts)] = torch.arange(len(experts))
        absent_E = owner_E < 0
        owner_E[absent_E] = cluster
        return LayerPlacement(owner_E, slot_E, len(experts), absent_E if absent_E.any() else None)

    def with_replicas(self, servers: Mapping[int, int], local: Sequence[int]) -> LayerPlacement:
        """Return lookup tables in which frozen copies stand in for unavailable experts.

        An expert is unavailable if no live cluster owns it.

        Args:
            servers: Maps an expert id to the cluster that has a frozen copy of the expert.
            local: Ids of the experts whose frozen copies are on this cluster.
        """
        if self.absent_E is None or not servers:
            return self
        server_E, slot_E = torch.full_like(self.owner_E, -1), self.slot_E.clone()
        server_E[list(servers)] = torch.tensor(list(servers.values()))
        slot_E[list(local)] = torch.arange(len(local)) + self.local + 1
        served_E, absent_E = self.absent_E & (server_E >= 0), self.absent_E & (server_E < 0)
        return LayerPlacement(
            torch.where(served_E, server_E, self.owner_E),
            torch.where(served_E, slot_E, self.slot_E),
            self.local,
            absent_E if absent_E.any() else None,
            len(local),
        )

    @cached_property
    def is_complete(self) -> bool:
        """Whether this cluster computes every expert, from its own weights or from a frozen copy."""
        return bool((self.slot_E != self.local).all())

    def split_slots(self, slots_TK: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        """Split expert indices into those of owned experts and those of frozen copies.

        This cluster owns n experts and holds m frozen copies of other clusters' experts. In `slots_TK`, values below n
        are owned experts and values above n are copies. The value n marks an expert that is not computed here.

        Returns:
            1. Indices into the owned experts, shaped like `slots_TK`. All other entries are n.
            2. Indices into the copies, shaped like `slots_TK`. All other entries are m.
        """
        return slots_TK.clamp_max(self.local), self._replica_of_slot[slots_TK]

    @cached_property
    def _replica_of_slot(self) -> torch.Tensor:
        replica = torch.arange(-self.local - 1, self.replicas, device=self.slot_E.device)
        return replica.masked_fill_(replica < 0, self.replicas)

    def to(self, device: torch.device) -> LayerPlacement:
        """Return the same tables on `device`."""
        absent_E = None if self.absent_E is None else self.absent_E.to(device)
        return replace(
            self, owner_E=self.owner_E.to(device), slot_E=self.slot_E.to(device), absent_E=absent_E
        )
