"""The interface that brings tokens to their experts and sums the outputs, and its implementation for one rank.

Three dispatchers nest. `CrossClusterDispatcher` hands this cluster's share of the work to an `ExpertParallelDispatcher`
if the cluster's ranks divide its experts. Either hands this rank's share to a `LocalDispatcher`, which runs the kernel.

Shape suffixes: T tokens, K experts per token, D model width.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple, Protocol

from torch import Tensor

from moe_fragment.experts.grouped_mlp import PostponedOutputs
from moe_fragment.experts.kernels import run_experts


class RoutedTokens(NamedTuple):
    """Tokens, and the experts that each of them has selected."""

    hidden_TD: Tensor
    experts_TK: Tensor
    """Indices among the n experts that the dispatcher reaches. The value n marks a choice to skip."""
    weights_TK: Tensor
    counts: Sequence[int] | None = None
    """The result of `ClusterDispatcher.count` on the host, if the caller has it."""


class Dispatcher(Protocol):
    """Computes routed experts, wherever they are. All ranks that hold some of them must call it together."""

    def __call__(self, module: Any, tokens: RoutedTokens, postponed: PostponedOutputs) -> Tensor:
        """Return each token's weighted sum of its experts' outputs, [T, D].

        `module` holds this rank's experts. Call `postponed.compute()` before reading the result.
        """


class ClusterDispatcher(Dispatcher, Protocol):
    """A dispatcher that stays inside a cluster.

    Its caller copies the counts to the host together with its own, so that a layer waits for the device only once.
    """

    num_counts: int
    """The length of the result of `count`."""
    needs_counts: bool
    """Whether the dispatcher requires `RoutedTokens.counts`."""

    def count(self, experts_TK: Tensor) -> Tensor:
        """Return the sizes of the buffers that these choices need, as an int64 vector on their device."""


class LocalDispatcher:
    """Computes `experts` experts that are all on this rank."""

    num_counts = 1
    needs_counts = False

    def __init__(self, experts: int) -> None:
        self._experts = experts

    def count(self, experts_TK: Tensor) -> Tensor:
        """Return the number of token-expert pairs."""
        return (experts_TK < self._experts).sum().view(1)

    def __call__(self, module: Any, tokens: RoutedTokens, postponed: PostponedOutputs) -> Tensor:
        pairs = None if tokens.counts is None else tokens.counts[0]
        return run_experts(module, tokens.hidden_TD, tokens.experts_TK, tokens.weights_TK, pairs, postponed)
