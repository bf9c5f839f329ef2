"""Per-step routing statistics of each MoE layer, counted in training forwards but not in recomputations.

Counts do not show which experts are selected together, so each step also samples the routing of a few tokens. The
placement optimizer uses these samples.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import torch

from moe_fragment.codecs import HostCopy
from moe_fragment.experts.counts import take_counts
from moe_fragment.experts.permutation import occurrences
from moe_fragment.observe.layout import SAMPLED

_GOLDEN = 0.6180339887
"""Golden ratio conjugate. Its multiples modulo 1 are evenly distributed, which varies the sampled positions."""
_MAX_PENDING = 4096
"""The number of forward passes of layers whose counts may stay on the device."""


def in_recompute() -> bool:
    """Return whether autograd is running backward, in which case a forward call is an activation recomputation."""
    return torch._C._current_graph_task_id() != -1


@dataclass
class _Totals:
    """The counters of `ExpertStatistics`, in host memory."""

    traffic_LC: torch.Tensor
    load_LE: torch.Tensor
    chosen_LSK: torch.Tensor
    local_pairs: int = 0
    remote_pairs: int = 0
    remote_rows: int = 0
    dropped_pairs: int = 0


def _counter(name: str) -> Any:
    """Return a property for a field of `_Totals` that includes the counts still on the device."""
    return property(
        lambda self: getattr(self._read(), name), lambda self, value: setattr(self._read(), name, value)
    )


class ExpertStatistics:
    """Routing counters of one rank for all MoE layers of a model.

    Besides the counters, this class keeps a sample: the experts that the router chose for a few tokens. These tokens
    come from the first micro-batch of each step. Every rank fills a different part of the sample.

    Counts stay on the device until a counter is read, so the host waits for them once per step.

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

    traffic_LC = _counter("traffic_LC")
    load_LE = _counter("load_LE")
    chosen_LSK = _counter("chosen_LSK")
    local_pairs = _counter("local_pairs")
    remote_pairs = _counter("remote_pairs")
    remote_rows = _counter("remote_rows")
    dropped_pairs = _counter("dropped_pairs")

    def __init__(
        self, layers: int, clusters: int, experts: int, *, top_k: int = 0, slots: range = range(0)
    ) -> None:
        self._totals = _Totals(
            traffic_LC=torch.zeros(layers, clusters, dtype=torch.int64),
            load_LE=torch.zeros(layers, experts, dtype=torch.int64),
            chosen_LSK=torch.zeros(layers, SAMPLED if top_k else 0, top_k, dtype=torch.int64),
        )
        self._experts = experts
        self._top_k = top_k
        self._pending: list[tuple[int, int, Mapping[str, torch.Tensor]]] = []
        """The layer, the cluster and the counts of each forward pass that the totals lack."""
        self._slots = slots if top_k else range(0)
        self._drained = 0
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
        here_TK: torch.Tensor | None,
        absent_TK: torch.Tensor | None = None,
        *,
        only_here: bool = False,
    ) -> dict[str, torch.Tensor]:
        """Compute routing counts, such as tokens per expert, for one forward pass.

        The counts stay on the device. Pass them to `add_later`.

        Args:
            ids_TK: The experts that the router selected, with shape [tokens, top_k].
            here_TK: True for each entry of `ids_TK` whose expert runs on this cluster. None if all do.
            absent_TK: True for each entry of `ids_TK` that is dropped, so the expert does not process the token.
            only_here: Whether to count every entry whose expert is on another cluster as dropped.
        """
        counted_TK = ids_TK
        if only_here and here_TK is not None:
            absent_TK = ~here_TK
            counted_TK = ids_TK.masked_fill(absent_TK, self._experts)
        parts = {"load": occurrences(counted_TK, self._experts + 1)[: self._experts]}
        if here_TK is None:
            parts["tokens"] = ids_TK.new_full((1,), len(ids_TK))
        else:
            if absent_TK is not None:
                here_TK = here_TK & ~absent_TK
                parts["dropped"] = absent_TK.sum().view(1)
            parts["local"] = here_TK.sum().view(1)
            parts["tokens"] = here_TK.any(dim=-1).sum().view(1)
        count = min(len(self._slots), len(ids_TK))
        has_all_choices = not only_here and ids_TK.shape[1] == self._top_k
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

    def add_later(self, layer: int, parts: Mapping[str, torch.Tensor], *, cluster: int) -> None:
        """Like `add`, but for counts on the device. The host does not wait for them."""
        self._pending.append((layer, cluster, parts))
        if len(self._pending) >= _MAX_PENDING:
            self._read()

    def _read(self) -> _Totals:
        """Add the pending counts to the totals, and return the totals."""
        if pending := self._pending:
            self._pending = []
            vectors = [vector for _, _, parts in pending for vector in parts.values()]
            numbers = iter(HostCopy.of(torch.cat(vectors)).wait().tolist())
            for layer, cluster, parts in pending:
                self.add(layer, take_counts(numbers, parts), cluster=cluster)
        return self._totals

    def add(self, layer: int, found: Mapping[str, list[int]], *, cluster: int) -> None:
        """Add the routing counts of one forward pass to the totals.

        Args:
            layer: Index of the MoE layer.
            found: The result of `self.parts()`, with tensors converted to lists. An optional "sent" entry gives the
                number of tokens sent to each cluster.
            cluster: Index of this rank's cluster.
        """
        totals = self._totals
        pairs = sum(found["load"])
        (local,) = found.get("local", [pairs])
        (dropped,) = found.get("dropped", [0])
        totals.local_pairs += local
        totals.dropped_pairs += dropped
        # The device is idle now, and NumPy updates small arrays several times faster than torch.
        totals.load_LE.numpy()[layer] += found["load"]
        traffic_C = totals.traffic_LC.numpy()[layer]
        traffic_C[cluster] += found["tokens"][0]
        if (chosen := found.get("chosen")) is not None:
            chosen_SK = torch.tensor(chosen).view(-1, self._top_k) + 1
            totals.chosen_LSK[layer, self._slots.start : self._slots.start + len(chosen_SK)] = chosen_SK
        if (sent_C := found.get("sent")) is not None:
            totals.remote_pairs += pairs - local - dropped
            totals.remote_rows += sum(sent_C)
            traffic_C += sent_C

    def drain(self) -> ExpertStatistics:
        """Return a copy of the counters and reset them to zero."""
        totals = self._read()
        layers, clusters = totals.traffic_LC.shape
        snapshot = ExpertStatistics(layers, clusters, self._experts, top_k=self._top_k)
        self._totals = snapshot._totals
        snapshot._totals = totals
        self._drained += 1
        return snapshot
