"""`cross_cluster`: the experts implementation that transformers' MoE models call through its ExpertsInterface."""

from __future__ import annotations

import functools
from typing import Any

import torch

from moe_fragment.experts.counts import replay_choice
from moe_fragment.experts.cross_cluster import CrossClusterDispatcher
from moe_fragment.experts.dispatcher import RoutedTokens
from moe_fragment.experts.grouped_mlp import PostponedOutputs

IMPLEMENTATION = "cross_cluster"


def register() -> None:
    """Register `experts_implementation="cross_cluster"` with transformers."""
    from transformers.integrations.moe import ALL_EXPERTS_FUNCTIONS

    ALL_EXPERTS_FUNCTIONS.register(IMPLEMENTATION, cross_cluster_experts_forward)


def cross_cluster_experts_forward(
    module: Any, hidden_TD: torch.Tensor, ids_TK: torch.Tensor, weights_TK: torch.Tensor
) -> torch.Tensor:
    """Return each token's weighted sum over its selected experts, [T, D], wherever those experts are placed.

    `module` is an experts module of a model that `fragment()` has split among clusters. `ids_TK` holds global expert
    ids. Ranks of a tensor-parallel group pass the same tokens, and each dispatches one slice of them.

    This is a collective call: every rank of the fleet must make it, even with zero tokens. The exception is the setting
    `exchange: local`, which keeps tokens within their cluster.

    If a transfer between clusters fails, remote experts contribute zeros and the fleet discards the training step.
    """
    dispatcher: CrossClusterDispatcher = module.dispatcher
    ids_TK = replay_choice(ids_TK)  # Not every router selects its experts with `topk`.
    compute = functools.partial(_dispatch, module, hidden_TD, ids_TK, weights_TK)
    return compute() if dispatcher.supervisor is None else dispatcher.supervisor(compute, hidden_TD)


def _dispatch(module: Any, *tensors: torch.Tensor) -> torch.Tensor:
    """Run the routed experts, dividing the tokens among the ranks of a tensor-parallel group if there is one."""
    dispatcher: CrossClusterDispatcher = module.dispatcher
    group = dispatcher.tensor_parallel
    hidden_TD, ids_TK, weights_TK = tensors if group is None else group.scatter(*tensors)
    postponed = PostponedOutputs()
    output_TD = dispatcher(module, RoutedTokens(hidden_TD, ids_TK, weights_TK), postponed)
    postponed.compute()
    return output_TD if group is None else group.gather(output_TD, len(tensors[0]))
