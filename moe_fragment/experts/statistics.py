"""Per-step routing statistics of each MoE layer, counted in training forwards but not in recomputations.

Counts do not show which experts are selected together, so each step also samples the routing of a few tokens. The
placement optimizer uses these samples.
"""

from __future__ import annotations

from collections.abc import Mapping

import torch

from moe_fragment.experts.permutation import occurrences
from moe_fragment.observe.layout import SAMPLED

_GOLDEN = 0.6180339887
"""Golden ratio conjugate. Its multiples modulo 1 are evenly distributed, which varies the sampled positions."""


def in_recompute() -> bool:
    """Return whether autograd is running backward, in which case a forward call is an activation recomputation."""
    return torch._C._current_graph_task_id() != -1


class ExpertStatistics:
    """Routing counters of one rank for all MoE layers of a model.

    Besides the counters, this class keeps a sample: the experts that the router chose for a few tokens. These tokens
    come from the first micro-batch of each step. Every rank fills a different part of the sample.

    Args:
        top_k: Experts per token. 0 disables the sample.
        slots: The token positions in the sample that this rank fills.

    Attributes:
        traffic_LC: Tokens sent, by layer and cluster. This cluster's column counts tokens that use a local expert.
        load_LE: Number of this rank's tokens that selected each expert, by layer.
        chosen_LSK: The sample, as 1-based expert ids with shape [layers, tokens, top_k]. Unfilled entries are 0.
        local_pairs, remote_pairs: Token-expert pairs computed in this cluster and in other clusters.
        dropped_pairs: Pairs that were not computed. The token was dropped, routing was limited to this cluster, or the
            expert's cluster was down.
        remote_rows: Tokens sent, each counted once per destination cluster.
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
        """Whether counting is suspended, for example during a dummy micro-batch on a rank that has no samples."""
        self.micro_batch = 0
        """Index of the current micro-batch within the step."""

    @property
    def counts(self) -> bool:
        """Whether the current training forward pass should be counted in the routing statistics.

        This is False while `self.paused` is set, and during activation recomputation.
        """
        return not self.paused and not in_recompute()

    def parts(
        self,
        ids_TK: torch.Tensor,
        here_TK: torch.Tensor,
        absent_TK: torch.Tensor | None = None,
        *,
        only_here: bool = False,
    ) -> dict[str, torch.Tensor]:
        """Compute routing counts, such as tokens per expert, for one forward pass.

        The counts stay on the device. The caller copies them to the host and passes them to `add`.

        Args:
            ids_TK: The experts that the router selected, with shape [tokens, top_k].
            here_TK: True for each entry of `ids_TK` whose expert runs on this cluster.
            absent_TK: True for each entry of `ids_TK` that is dropped, so the expert does not process the token.
            only_here: Whether to count every entry whose expert is on another cluster as dropped.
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
        has_all_choices = not only_here and ids_TK.shape[1] == self.chosen_LSK.shape[-1]
        if count and has_all_choices and self.micro_batch == 0:
            parts["chosen"] = self._sample(ids_TK, count).flatten()
        return parts

    def _sample(self, ids_TK: torch.Tensor, count: int) -> torch.Tensor:
        """Sample `count` evenly spaced tokens, and return the ids of the experts that they selected.

        The position of the first sampled token changes every step.
        """
        stride = len(ids_TK) // count
        offsets = len(ids_TK) - stride * (count - 1)
        return ids_TK[int(self._drained * _GOLDEN % 1 * offsets) :: stride][:count]

    def add(self, layer: int, found: Mapping[str, list[int]], *, cluster: int) -> None:
        """Add the routing counts of one forward pass to the totals.

        Args:
            layer: Index of the MoE layer.
            found: The result of `self.parts()`, with tensors converted to lists. An optional "sent" entry gives the
                number of tokens sent to each cluster.
            cluster: Index of this rank's cluster.
        """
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
        """Return a copy of the counters and reset them to zero."""
        snapshot = ExpertStatistics(
            len(self.traffic_LC),
            self.traffic_LC.shape[1],
            self.load_LE.shape[1],
            top_k=self.chosen_LSK.shape[-1],
        )
        self._drained += 1
        for name in ("traffic_LC", "load_LE", "chosen_LSK"):
            getattr(snapshot, name).copy_(getattr(self, name))
            getattr(self, name).zero_()
        for name in ("local_pairs", "remote_pairs", "remote_rows", "dropped_pairs"):
            setattr(snapshot, name, getattr(self, name))
            setattr(self, name, 0)
        return snapshot
