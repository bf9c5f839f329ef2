"""`cross_cluster`: the experts implementation that transformers' MoE models call through its ExpertsInterface."""

from __future__ import annotations

import functools
from typing import Any

import torch
import torch.nn.functional as F

from moe_fragment.experts.counts import replay, replay_choice
from moe_fragment.experts.delayed_wgrad import WgradQueue
from moe_fragment.experts.dispatcher import ExpertPath
from moe_fragment.experts.expert_parallel import ParallelPath
from moe_fragment.experts.frozen import has_frozen_weights
from moe_fragment.experts.grouped_mlp import PostponedOutputs, grouped_mlp
from moe_fragment.experts.interleave import yield_control
from moe_fragment.experts.kernels import kernel_of
from moe_fragment.experts.pairs import sort_pairs, sum_by_token
from moe_fragment.experts.shared_overlap import run_overlapped_work

IMPLEMENTATION = "cross_cluster"
FP64_IMPLEMENTATION = "batched_mm"
"""Experts implementation for fp64 reference runs, because torch's grouped matmul does not support fp64."""
ATTRIBUTE = "cross_cluster_path"
"""Name of the attribute in which an experts module stores its `ExpertPath`."""
YIELDS_PER_LAYER = 2
"""Number of `yield_control` calls in the forward of an MoE layer that dispatches tokens."""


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
    path: ExpertPath = getattr(module, ATTRIBUTE)
    ids_TK = replay_choice(ids_TK)  # Not every router selects its experts with `topk`.
    compute = functools.partial(_group_experts, module, path, hidden_TD, ids_TK, weights_TK)
    return compute() if path.supervisor is None else path.supervisor(compute, hidden_TD)


def _group_experts(
    module: Any, path: ExpertPath, hidden_TD: torch.Tensor, ids_TK: torch.Tensor, weights_TK: torch.Tensor
) -> torch.Tensor:
    """Run the routed experts, dividing the tokens among the ranks of a tensor-parallel group if there is one."""
    if (group := path.tensor_parallel) is None:
        return _routed_experts(module, path, hidden_TD, ids_TK, weights_TK)
    own = group.scatter(hidden_TD, ids_TK, weights_TK)
    return group.gather(_routed_experts(module, path, *own), len(hidden_TD))


def _routed_experts(
    module: Any, path: ExpertPath, hidden_TD: torch.Tensor, ids_TK: torch.Tensor, weights_TK: torch.Tensor
) -> torch.Tensor:
    if path.force_backward and torch.is_grad_enabled() and not hidden_TD.requires_grad:
        hidden_TD = hidden_TD.detach().requires_grad_()
    if path.local_only or path.fabric.clusters == 1:
        return _without_dispatch(module, path, hidden_TD, ids_TK, weights_TK)
    weights_TK = path.keep_present(ids_TK, weights_TK)
    # Replicas take no weight gradients, so a layer that needs any dispatches tokens instead of gathering weights.
    if path.weight_gather is not None and module.training and not path.replica_servers:
        return with_fetched_experts(module, hidden_TD, ids_TK, weights_TK)
    weights_TK, dropped_TK = path.drop_low_value(ids_TK, weights_TK, training=module.training)
    dispatch = path.dispatch_preprocess(ids_TK, training=module.training, out_TK=dropped_TK)
    exchange, ticket = path.token_dispatch(dispatch, hidden_TD, weights_TK)
    postponed = PostponedOutputs()
    compute_local = functools.partial(
        cluster_experts, module, hidden_TD, dispatch.slots_TK, weights_TK, dispatch.work, postponed
    )
    local_TD = None if path.local_last else compute_local()
    yield_control()
    rows_MD, slots_MK, weights_MK, work = path.dispatch_postprocess(exchange, ticket)
    sums_MD = cluster_experts(module, rows_MD, slots_MK, weights_MK, work, postponed)
    if not exchange.is_recompute:  # Reentrant checkpointing starts a new exchange, which sends at once.
        postponed.compute()
    ticket = path.token_combine(exchange, sums_MD)
    local_TD = compute_local() if local_TD is None else local_TD
    run_overlapped_work()
    yield_control()
    postponed.compute()
    return path.combine_postprocess(dispatch, exchange, ticket, local_TD)


def _without_dispatch(
    module: Any, path: ExpertPath, hidden_TD: torch.Tensor, ids_TK: torch.Tensor, weights_TK: torch.Tensor
) -> torch.Tensor:
    """Run the routed experts of a layer whose tokens all stay in this cluster."""
    slots_TK, kept_TK, work = path.keep_local(ids_TK, weights_TK, training=module.training)
    postponed = PostponedOutputs()
    output_TD = cluster_experts(module, hidden_TD, slots_TK, kept_TK, work, postponed)
    run_overlapped_work()  # A recomputation can end after the shared experts.
    if not path.local_only:
        # The overlap of micro-batches counts on these pauses, even in a fleet of one cluster.
        for _ in range(YIELDS_PER_LAYER):
            yield_control()
    postponed.compute()
    return output_TD


def _zero_outputs(hidden_TD: torch.Tensor, weights_TK: torch.Tensor) -> torch.Tensor:
    """Return zeros that depend on both inputs, so that backward reaches the exchange that delivered them."""
    return hidden_TD * (0.0 * weights_TK.sum(dim=-1, keepdim=True)).to(hidden_TD.dtype)


def with_fetched_experts(
    module: Any, hidden_TD: torch.Tensor, ids_TK: torch.Tensor, weights_TK: torch.Tensor
) -> torch.Tensor:
    """Compute an MoE layer's expert output without sending tokens to other clusters.

    The parameters of other clusters' experts are copied here instead, and those experts run locally. The result has
    shape [tokens, hidden size].
    """
    path: ExpertPath = getattr(module, ATTRIBUTE)
    assert path.weight_gather is not None
    plan = path.weight_gather.plan(path.present, path.placement.owner_E, hidden_TD.device)
    exchange, ticket = path.weight_gather.send(plan, module, hidden_TD, path.exchange)
    fetched_slots_TK, fetched = plan.slots(ids_TK)
    slots_TK, work, pairs = path.fetch_preprocess(ids_TK, fetched)
    postponed = PostponedOutputs()
    local_TD = cluster_experts(module, hidden_TD, slots_TK, weights_TK, work, postponed)
    run_overlapped_work()
    fetched_module, zero = path.weight_gather.receive(plan, module, exchange, ticket)
    fetched_TD = experts(fetched_module, hidden_TD, fetched_slots_TK, weights_TK, pairs)
    postponed.compute()
    return local_TD + fetched_TD + zero


def cluster_experts(
    module: Any,
    hidden_TD: torch.Tensor,
    slots_TK: torch.Tensor,
    weights_TK: torch.Tensor,
    work: list[int] | None,
    postponed: PostponedOutputs,
) -> torch.Tensor:
    """Run this cluster's experts, and return each token's weighted sum of their outputs.

    `slots_TK` holds each token's top-k choices, as indices into this cluster's experts. `work` says how many (token,
    expert) pairs there are to compute. Pass the result of `ExpertPath.work(slots_TK)` as a list. Only expert
    parallelism requires it. Call `postponed.compute()` before reading the result.

    With expert parallelism, all ranks of the cluster must call this function together.
    """
    path: ExpertPath = getattr(module, ATTRIBUTE)

    def run(
        source: Any, parallel: ParallelPath | None, slots_TK: torch.Tensor, work: list[int] | None
    ) -> torch.Tensor:
        compute = functools.partial(experts, source, queue=path.delayed_wgrad)
        if parallel is None:
            return compute(hidden_TD, slots_TK, weights_TK, work[0] if work else None, postponed=postponed)
        assert work is not None
        return parallel(hidden_TD, slots_TK, weights_TK, compute, work)

    replicas = path.replicas if path.placement.replicas else None
    if replicas is None:
        return run(module, path.local_path, slots_TK, work)
    owned_TK, replica_TK = path.split_slots(slots_TK)
    split = 1 if path.local_path is None else 2 * path.local_path.ranks
    owned_TD = run(module, path.local_path, owned_TK, work and work[:split])
    replica_TD = run(replicas.module, replicas.local_path, replica_TK, work and work[split:])
    postponed.compute()
    return owned_TD + replica_TD


def experts(
    module: Any,
    hidden_TD: torch.Tensor,
    slots_TK: torch.Tensor,
    weights_TK: torch.Tensor,
    pairs: int | None = None,
    *,
    queue: WgradQueue | None = None,
    postponed: PostponedOutputs | None = None,
) -> torch.Tensor:
    """Run this rank's experts with the module's kernel. Return each token's weighted sum of their outputs.

    `slots_TK` holds each token's top-k choices, as indices into this rank's experts. The value `module.num_experts`
    marks an expert on another rank. Such choices are skipped. The summation order is deterministic.

    `pairs` is the number of choices that are not skipped. Without it, an accelerator uses buffers that could hold all
    choices, so that the host need not wait for the count. See `grouped_mlp` for `queue` and `postponed`.
    """
    # A cluster or rank without experts still takes part in every exchange, backward included.
    if not module.num_experts:
        return _zero_outputs(hidden_TD, weights_TK)
    name = _implementation(module, hidden_TD.dtype)
    if pairs is None and (hidden_TD.is_cpu or name is not None):
        pairs = replay(lambda: int((slots_TK < module.num_experts).sum()))
    sorted_pairs = sort_pairs(slots_TK, module.num_experts, pairs)
    if name is None:
        return grouped_mlp(module, hidden_TD, weights_TK, sorted_pairs, queue=queue, postponed=postponed)
    hidden_PD = hidden_TD[sorted_pairs.token_P]
    weights_P1 = weights_TK.reshape(-1, 1)[sorted_pairs.position_P]
    outputs_PD = _run_implementation(name, module, hidden_PD, sorted_pairs.slot_P.unsqueeze(1), weights_P1)
    return sum_by_token(outputs_PD, sorted_pairs)


def _implementation(module: Any, dtype: torch.dtype) -> str | None:
    """Return the transformers experts implementation that computes `module`, or None for `grouped_mlp`."""
    if has_frozen_weights(module):
        return None
    if dtype == torch.float64:
        return FP64_IMPLEMENTATION
    name = kernel_of(module).implementation
    if name is None and getattr(module, "has_post_expert_norm", False):
        return "grouped_mm"  # `grouped_mlp` needs outputs that are linear in the down projection's input.
    return name


def _run_implementation(
    name: str, module: Any, hidden_PD: torch.Tensor, slots_P1: torch.Tensor, weights_P1: torch.Tensor
) -> torch.Tensor:
    """Apply one of transformers' experts implementations to P token-expert pairs, where P may be 0."""
    from transformers.integrations.moe import ALL_EXPERTS_FUNCTIONS

    forward = ALL_EXPERTS_FUNCTIONS[name]
    if len(hidden_PD):
        return forward(module, hidden_PD, slots_P1, weights_P1)
    # transformers 5.27 fails on empty inputs. Skipping the call would leave the experts without the zero gradients
    # that other ranks wait to reduce, so one row of zeros is computed and discarded.
    padded = [F.pad(tensor, (0, 0, 0, 1)) for tensor in (hidden_PD, slots_P1, weights_P1)]
    return forward(module, *padded)[:0]
