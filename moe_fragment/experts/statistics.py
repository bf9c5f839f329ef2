"""What the expert path did in one step, by layer: counted once, in training forwards only (never in a recompute).

Which experts act together is no count. It is told by what a few tokens chose, other ones in every step; a placement is
looked for with that (`planning/placing`).
"""

from __future__ import annotations

from collections.abc import Mapping

import torch

from moe_fragment.experts.permutation import occurrences
from moe_fragment.observe.layout import SAMPLED

_GOLDEN = 0.6180339887
"""Multiples of it spread evenly over what follows the point."""


def in_recompute() -> bool:
    """Whether autograd is running a backward now, which is when checkpointed layers run forward again."""
    return torch._C._current_graph_task_id() != -1


class ExpertStatistics:
    """Counters of one rank for all MoE layers of a model.

    Args:
        layers, clusters, experts: how many.
        top_k: experts that a token chooses; 0 if nobody asks what it chose.
        slots: places of this rank's tokens among those of its cluster whose choices are kept.

    Attributes:
        traffic_LC: int64 [L, C], rows sent to each cluster; the own column counts tokens that use a local expert.
        load_LE: int64 [L, E], (token, expert) pairs of this rank's tokens by expert.
        chosen_LSK: int64 [L, S, K], experts that some tokens of a step's first micro-batch chose, by number from 1; 0
            in places of other ranks, or where there were fewer tokens.
        local_pairs, remote_pairs: (token, expert) pairs computed here and elsewhere.
        dropped_pairs: pairs whose expert is elsewhere, under `exchange: local`, or with a cluster that is gone.
        remote_rows: rows sent, one per (token, remote cluster).
    """

    def __init__(
        self, layers: int, clusters: int, experts: int, *, top_k: int = 0, slots: range = range(0)
    ) -> None:
        self.traffic_LC = torch.zeros(layers, clusters, dtype=torch.int64)
        self.load_LE = torch.zeros(layers, experts, dtype=torch.int64)
        self.chosen_LSK = torch.zeros(layers, SAMPLED if top_k else 0, top_k, dtype=torch.int64)
        self._slots = slots if top_k else range(0)
        self._drained = 0
        self.local_pairs = 0
        self.remote_pairs = 0
        self.remote_rows = 0
        self.dropped_pairs = 0
        self.paused = False
        """Whether what runs now is not to be counted."""
        self.micro_batch = 0
        """Which of a step's micro-batches runs now."""

    @property
    def counts(self) -> bool:
        """Whether a training forward that runs now is to be counted."""
        return not self.paused and not in_recompute()

    def parts(
        self,
        ids_TK: torch.Tensor,
        here_TK: torch.Tensor,
        absent_TK: torch.Tensor | None = None,
        *,
        only_here: bool = False,
    ) -> dict[str, torch.Tensor]:
        """What `add` is to be told of one layer's forward, where the tokens are.

        Args:
            ids_TK: chosen experts.
            here_TK: which of them this cluster computes.
            absent_TK: which of them nobody does; None for none.
            only_here: nobody computes the others.
        """
        experts = self.load_LE.shape[1]
        if only_here:
            absent_TK = ~here_TK
            load_E = occurrences(torch.where(here_TK, ids_TK, experts), experts + 1)[:experts]
        else:
            load_E = occurrences(ids_TK, experts)
        if absent_TK is not None:
            here_TK = here_TK & ~absent_TK
        dropped = torch.zeros_like(load_E[0]) if absent_TK is None else absent_TK.sum()
        pairs = torch.stack([here_TK.sum(), dropped, here_TK.any(dim=-1).sum()])
        parts = {"load": load_E, "pairs": pairs}
        count = min(len(self._slots), len(ids_TK))
        is_whole = not only_here and ids_TK.shape[1] == self.chosen_LSK.shape[-1]
        if count and is_whole and self.micro_batch == 0:
            parts["chosen"] = self._some(ids_TK, count).flatten()
        return parts

    def _some(self, ids_TK: torch.Tensor, count: int) -> torch.Tensor:
        """What `count` tokens chose, at equal distances and each time at other places."""
        distance = len(ids_TK) // count
        places = len(ids_TK) - distance * (count - 1)
        return ids_TK[int(self._drained * _GOLDEN % 1 * places) :: distance][:count]

    def add(self, layer: int, found: Mapping[str, list[int]], *, cluster: int) -> None:
        """Count one forward of MoE layer `layer` (position among the MoE layers): its `parts`, and rows `sent`."""
        local, dropped, tokens = found["pairs"]
        self.local_pairs += local
        self.dropped_pairs += dropped
        self.load_LE[layer] += torch.tensor(found["load"])
        self.traffic_LC[layer, cluster] += tokens
        if (chosen := found.get("chosen")) is not None:
            chosen_SK = torch.tensor(chosen).view(-1, self.chosen_LSK.shape[-1]) + 1
            self.chosen_LSK[layer, self._slots.start : self._slots.start + len(chosen_SK)] = chosen_SK
        if (sent_C := found.get("sent")) is not None:
            self.remote_pairs += sum(found["load"]) - local - dropped
            self.remote_rows += sum(sent_C)
            self.traffic_LC[layer] += torch.tensor(sent_C)

    def drain(self) -> ExpertStatistics:
        """Hand over what was counted and start at zero."""
        counted = ExpertStatistics(
            len(self.traffic_LC),
            self.traffic_LC.shape[1],
            self.load_LE.shape[1],
            top_k=self.chosen_LSK.shape[-1],
        )
        self._drained += 1
        for name in ("traffic_LC", "load_LE", "chosen_LSK"):
            getattr(counted, name).copy_(getattr(self, name))
            getattr(self, name).zero_()
        for name in ("local_pairs", "remote_pairs", "remote_rows", "dropped_pairs"):
            setattr(counted, name, getattr(self, name))
            setattr(self, name, 0)
        return counted
