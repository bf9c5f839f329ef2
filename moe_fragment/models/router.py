"""The FragmentMoe router: scores, top-k selection, load-balancing losses and the auxiliary-loss-free bias.

Routing runs in fp32 (fp64 for an fp64 model) regardless of dtype and autocast, because nearly tied experts swap
between runs in half precision. This module does not communicate; callers sum the load over ranks.

Shapes: B batch, S sequence, T tokens (B * S), D model width, E experts, K experts per token, L MoE layers.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from transformers.utils.generic import maybe_autocast

from moe_fragment.codecs import to_device
from moe_fragment.compilation.region import is_compiling_regions, region
from moe_fragment.experts.counts import has_routing_cache, upcoming_choice
from moe_fragment.models.configuration import FragmentMoeConfig
from moe_fragment.placement import splits_groups

# DeepSeek-V3's guard against a zero sum of sigmoid scores; Dots1 and Glm4Moe use the same value.
_SIGMOID_SUM_EPS = 1e-20

Choose = Callable[[Tensor], Tensor]
"""A function that selects expert ids [T, K] from scores [T, E], in which excluded experts are -inf."""


class Preferences(NamedTuple):
    """What steers a router's choice besides its scores and its load-balancing bias."""

    excluded_E: Tensor | None
    """True for the experts that may not be selected."""
    preferred_E: Tensor | None
    """The locality bias."""


class ExactBuffers(nn.Module):
    """A module whose own buffers keep their dtype when the model is cast (`.to(dtype)`, `.bfloat16()`).

    Some buffers need full precision. In bf16, adding 1e-3 to a router bias of 1 would have no effect. Rotary embeddings
    computed from bf16 frequencies would be off by whole token positions.
    """

    def _apply(self, fn: Callable[[Tensor], Tensor], recurse: bool = True) -> Any:
        buffers = [buffer for buffer in self._buffers.values() if buffer is not None]

        def keep_dtype(tensor: Tensor) -> Tensor:
            out = fn(tensor)
            if out.dtype != tensor.dtype and any(tensor is buffer for buffer in buffers):
                return tensor.to(out.device)
            return out

        return super()._apply(keep_dtype, recurse)


class FragmentMoeRouter(ExactBuffers):
    """Choose `K` of `E` experts for each token.

    Attributes:
        weight: [E, D], in the model's dtype; used in fp32.
        e_score_correction_bias: [E] fp32, saved; present only with `config.router_bias`. Added to the scores
            for selection, never to the routing weights.
        tokens_per_expert: [E] int64, not saved: assignments of non-padding tokens in training since the last
            reset.
    """

    e_score_correction_bias: Tensor | None
    tokens_per_expert: Tensor
    recomputes_cheap_operations = False
    replays_top_k = True

    def __init__(self, config: FragmentMoeConfig) -> None:
        super().__init__()
        self.top_k = config.num_experts_per_tok
        self.num_experts = config.num_experts
        self.scoring = config.scoring
        self.norm_topk_prob = config.norm_topk_prob
        self.routed_scaling_factor = config.routed_scaling_factor
        self.n_group, self.topk_group = config.n_group, config.topk_group
        self.bias_update_rate = config.router_bias_update_rate
        self.weight = nn.Parameter(torch.empty(config.num_experts, config.hidden_size))
        bias = torch.zeros(config.num_experts, dtype=torch.float32) if config.router_bias else None
        self.register_buffer("e_score_correction_bias", bias)
        self.held: tuple[int, ...] | None = None
        """Ids of the experts that may be selected, or None for all experts."""
        self.is_counting = True
        """Whether forwards update `tokens_per_expert`. False for placeholder micro-batches."""
        self.reroute: Callable[[Choose, Tensor, Tensor], Tensor] | None = None
        """Optional replacement for `choose` in training. It takes `choose`, selection scores and unbiased scores."""
        self.preferred_E: Tensor | None = None
        """Optional locality bias, added to the logits in training. It affects selection but not routing weights."""
        self._limits_groups = self.n_group > 1
        self._excluded_cache: tuple[tuple[int, ...] | None, Tensor] = ((), torch.zeros(0))
        counts = torch.zeros(config.num_experts, dtype=torch.int64)
        self.register_buffer("tokens_per_expert", counts, persistent=False)

    def forward(self, hidden: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        """Choose K of the E experts for each of the T tokens in `hidden` [..., hidden size].

        Return raw logits [T, E], routing weights [T, K] and expert ids [T, K]. Logits are -inf for experts that
        `restrict` excludes.

        Logits and weights are at least fp32. Unlike in Qwen3-MoE, the weights are not cast to the model's dtype. That
        cast is unnecessary because the experts cast their output after weighting it.
        """
        return self.route(hidden, self.preferences(hidden.device), self.replayed_choice(hidden))

    def preferences(self, device: torch.device) -> Preferences:
        """Return the current preferences on `device`."""
        if self.preferred_E is not None:
            self.preferred_E = self.preferred_E.to(device)
        # With a mask that excludes nothing, a graph also fits after a cluster has been lost.
        needs_mask = self.held is not None or is_compiling_regions()
        excluded_E = self._excluded(device) if needs_mask else None
        return Preferences(excluded_E, self.preferred_E if self.training else None)

    def replayed_choice(self, hidden: Tensor) -> Tensor | None:
        """Return the first forward's expert ids in an activation recomputation, and None without checkpointing.

        The first forward itself gets ids of -1, because both passes must run the same graph.
        """
        if not has_routing_cache():
            return None
        index_TK = upcoming_choice()
        if index_TK is None:
            return hidden.new_full((hidden.shape[:-1].numel(), self.top_k), -1, dtype=torch.int64)
        return index_TK

    def route(
        self, hidden: Tensor, preferences: Preferences, replayed_TK: Tensor | None
    ) -> tuple[Tensor, Tensor, Tensor]:
        """Compute `forward` from the results of `preferences` and `replayed_choice`, without any side effect."""
        hidden_TD = hidden.reshape(-1, hidden.shape[-1])
        excluded_E, preferred_E = preferences
        with maybe_autocast(hidden.device.type, enabled=False):
            logits_TE, scores_TE = _score(
                hidden_TD, self.weight, excluded_E, self.scores, recompute=self.recomputes_cheap_operations
            )
            choice_TE = scores_TE if preferred_E is None else self.scores(logits_TE + preferred_E)
            if self.e_score_correction_bias is not None:
                choice_TE = choice_TE + self.e_score_correction_bias
            if excluded_E is not None:
                choice_TE = choice_TE.masked_fill(excluded_E, -torch.inf)
            if self.reroute is not None and self.training:
                index_TK = self.reroute(self.choose, choice_TE.detach(), scores_TE)
            else:
                index_TK = self.choose(choice_TE.detach())
            if replayed_TK is not None:
                index_TK = index_TK.where(replayed_TK < 0, replayed_TK)
            eps = None
            if self.norm_topk_prob:
                eps = _SIGMOID_SUM_EPS if self.scoring == "sigmoid" else 0.0
            weights_TK = _routing_weights(scores_TE, index_TK, eps, self.routed_scaling_factor)
        return logits_TE, weights_TK, index_TK

    def choose(self, choice_TE: Tensor) -> Tensor:
        """Return each token's top K expert ids, [T, K], from scores that are -inf for excluded experts.

        With group-limited routing, only experts in the token's `topk_group` best expert groups are eligible.
        """
        if self._limits_groups:
            choice_TE = choice_TE.masked_fill(~self._best_groups(choice_TE), -torch.inf)
        # The order of the K experts decides the rounding of their sum. Transformers' sigmoid models do not sort,
        # transformers' softmax models do; following each keeps exported logits equal to the last bit.
        return torch.topk(choice_TE, self.top_k, dim=-1, sorted=self.scoring == "softmax").indices

    def _best_groups(self, choice_TE: Tensor) -> Tensor:
        """Select the best `topk_group` groups of experts for each token, as in DeepSeek-V3.

        Groups are ranked by the sum of their two highest expert scores. The result is a mask [tokens, experts] that is
        True for the experts in the selected groups.
        """
        choice_TGX = choice_TE.unflatten(-1, (self.n_group, -1))
        sums_TG = choice_TGX.topk(2, dim=-1).values.sum(dim=-1)
        best_TG = torch.zeros_like(sums_TG, dtype=torch.bool)
        best_TG.scatter_(1, sums_TG.topk(self.topk_group, dim=-1, sorted=False).indices, True)
        return best_TG.unsqueeze(-1).expand_as(choice_TGX).flatten(1)

    def restrict(self, held: tuple[int, ...] | None) -> None:
        """Restrict routing to the expert ids in `held`.

        `held` must list at least `top_k` experts. Pass None to allow all experts again.

        Some routers first select groups of experts, as in DeepSeek-V3. Group selection is turned off if `held` covers
        only part of a group, because the selected groups might then have fewer than `top_k` allowed experts.
        """
        if held is not None and len(held) < self.top_k:
            raise ValueError(
                f"cannot choose {self.top_k} experts per token from only {len(held)} available; allow the "
                "router more experts, or lower num_experts_per_tok"
            )
        self.held = held
        self._limits_groups = self.n_group > 1 and not splits_groups(
            held or (), self.num_experts, self.n_group
        )

    def _excluded(self, device: torch.device) -> Tensor:
        """Return a cached mask [E] of the excluded experts."""
        known, excluded_E = self._excluded_cache
        if known != self.held or excluded_E.device != device:
            excluded_E = torch.full((self.num_experts,), self.held is not None, device="cpu")
            excluded_E[list(self.held or ())] = False
            excluded_E = to_device(excluded_E, device)
            self._excluded_cache = self.held, excluded_E
        return excluded_E

    def scores(self, logits_TE: Tensor) -> Tensor:
        """Convert router logits [tokens, experts] to scores in (0, 1) with softmax or sigmoid.

        The load-balancing bias is not added.
        """
        return logits_TE.softmax(dim=-1) if self.scoring == "softmax" else logits_TE.sigmoid()

    @torch.no_grad()
    def count(self, index_TK: Tensor, token_mask: Tensor | None = None) -> None:
        """Add the number of tokens routed to each expert to `tokens_per_expert`.

        `index_TK` holds the expert ids chosen for each token. Padding tokens are not counted. This method does nothing
        if `self.is_counting` is False.
        """
        # Do not count again when activation checkpointing reruns the forward during backward.
        if not self.is_counting or torch._C._current_graph_task_id() != -1:
            return
        token_mask_T = None if token_mask is None else token_mask.flatten()
        self.tokens_per_expert += assignments(index_TK, self.num_experts, token_mask_T)

    def extra_repr(self) -> str:
        return f"num_experts={self.num_experts}, top_k={self.top_k}, scoring={self.scoring}"


@region("router scores", needs_grad=True, hidden_TD=[0])
def _score(
    hidden_TD: Tensor, weight_ED: Tensor, excluded_E: Tensor | None, to_scores: Callable[[Tensor], Tensor]
) -> tuple[Tensor, Tensor]:
    exact = torch.promote_types(torch.promote_types(hidden_TD.dtype, weight_ED.dtype), torch.float32)
    logits_TE = F.linear(hidden_TD.to(exact), weight_ED.to(exact))
    if excluded_E is not None:
        logits_TE = logits_TE.masked_fill(excluded_E, -torch.inf)
    return logits_TE, to_scores(logits_TE)


@region("routing weights", needs_grad=True, scores_TE=[0], index_TK=[0])
def _routing_weights(scores_TE: Tensor, index_TK: Tensor, eps: float | None, factor: float) -> Tensor:
    """Return the scores of the chosen experts times `factor`. Unless `eps` is None, they are normalized first."""
    weights_TK = scores_TE.gather(-1, index_TK)
    if eps is not None:
        weights_TK = weights_TK / (weights_TK.sum(dim=-1, keepdim=True) + eps)
    return weights_TK * factor


def assignments(index_TK: Tensor, num_experts: int, token_mask_T: Tensor | None = None) -> Tensor:
    """Count the non-padding tokens routed to each expert.

    `index_TK` holds the chosen expert ids, with shape [..., tokens, top_k]. The result is an int64 tensor
    [..., num_experts]. The computation is deterministic.
    """
    counts_TK = torch.ones_like(index_TK)
    if token_mask_T is not None:
        counts_TK = counts_TK * token_mask_T[..., None].bool()
    zeros_E = index_TK.new_zeros(*index_TK.shape[:-2], num_experts)
    return zeros_E.scatter_add_(-1, index_TK.flatten(-2), counts_TK.flatten(-2))


def balance_loss(
    scores_BSE: Tensor,
    index_BSK: Tensor,
    token_mask_BS: Tensor | None = None,
    excluded_E: Tensor | None = None,
) -> Tensor:
    """Compute the load-balancing loss of one MoE layer.

    This is the Switch Transformer loss (arXiv 2101.03961, eq. 4 to 6). It is computed per sequence, as in DeepSeek-V3
    (arXiv 2412.19437, eq. 17 to 20). Balance over the global batch is left to the router bias.

    With E experts, a sequence's loss is `E * sum_e f_e P_e`. `f_e` is the fraction of tokens routed to expert e. `P_e`
    is that expert's mean normalized score. With top-K routing, the loss is K if the load is uniform. It can reach E if
    all tokens choose the same experts.

    The result is the mean over sequences, weighted by token count. It therefore does not matter how a batch is split
    over micro-batches and ranks.

    Args:
        scores_BSE: the router's scores without the bias, [batch, sequence, E].
        index_BSK: the chosen expert ids, [batch, sequence, K].
        token_mask_BS: False for tokens to ignore. The loss is 0 if all tokens are ignored.
        excluded_E: True for experts that cannot be selected, and do not count towards E. Their scores must be 0.
    """
    batch, length, num_experts = scores_BSE.shape
    selectable = num_experts if excluded_E is None else (~excluded_E).sum()
    share_BSE = scores_BSE / scores_BSE.sum(dim=-1, keepdim=True).clamp(min=_SIGMOID_SUM_EPS)
    chosen_BE = assignments(index_BSK, num_experts, token_mask_BS).to(share_BSE.dtype)
    if token_mask_BS is None:
        tokens_B = share_BSE.new_full((batch,), length)
    else:
        share_BSE = share_BSE * token_mask_BS[..., None]
        tokens_B = token_mask_BS.sum(1).to(share_BSE.dtype)
    # tokens * f * P, summed over experts, with f = chosen / tokens and P = share / tokens
    loss_B = selectable * (chosen_BE * share_BSE.sum(1)).sum(-1) / tokens_B.clamp(min=1)
    return loss_B.sum() / tokens_B.sum().clamp(min=1)


def z_loss(logits_TE: Tensor, token_mask_T: Tensor | None = None) -> Tensor:
    """Compute the router z-loss, the mean `logsumexp(logits)^2` of unmasked tokens (arXiv 2202.08906, eq. 5)."""
    return _masked_mean(torch.logsumexp(logits_TE, dim=-1, keepdim=True).square(), token_mask_T).squeeze(0)


def _masked_mean(values_TX: Tensor, token_mask_T: Tensor | None) -> Tensor:
    if token_mask_T is not None:
        values_TX = values_TX * token_mask_T[:, None]
    return values_TX.sum(0) / _count(token_mask_T, values_TX.shape[0])


def _count(token_mask_T: Tensor | None, num_tokens: int) -> Tensor | int:
    return max(num_tokens, 1) if token_mask_T is None else token_mask_T.sum().clamp(min=1)


def routers(model: nn.Module) -> list[FragmentMoeRouter]:
    """Return the FragmentMoe routers of a model or pipeline stage in layer order."""
    return [module for module in model.modules() if isinstance(module, FragmentMoeRouter)]


def router_load(model: nn.Module) -> Tensor:
    """Return how many training tokens this rank has routed to each expert since `reset_router_load`.

    The result is a new int64 tensor [MoE layers, experts]. Padding tokens are not counted.
    """
    all_routers = routers(model)
    if not all_routers:
        raise ValueError("router_load: the model has no FragmentMoe router")
    return torch.stack([router.tokens_per_expert for router in all_routers])


def reset_router_load(model: nn.Module) -> None:
    """Reset the routers' counts of tokens per expert.

    Call this after every optimizer step, even if the step's update was discarded.
    """
    for router in routers(model):
        router.tokens_per_expert.zero_()


@torch.no_grad()
def update_router_bias(model: nn.Module, load_LE: Tensor, present_LE: Tensor | None = None) -> None:
    """Update every router's load-balancing bias (arXiv 2408.15664, algorithm 1).

    The update is `bias += rate * sign(mean load - load)`, centered on zero to prevent drift. Call this function on
    every rank, once per optimizer step.

    Args:
        load_LE: token counts [MoE layers, experts] from `router_load`, summed over all ranks.
        present_LE: a mask of the same shape that selects the experts to update. The default is all experts.
    """
    all_routers = routers(model)
    if not all_routers or any(router.e_score_correction_bias is None for router in all_routers):
        raise ValueError("update_router_bias: the model has no router bias; build it with router_bias=True")
    expected = (len(all_routers), all_routers[0].num_experts)
    if tuple(load_LE.shape) != expected:
        raise ValueError(
            f"update_router_bias: load_LE has shape {tuple(load_LE.shape)}, expected {expected} (MoE layers, experts)"
        )
    # The changes are computed on the host, where indexing with a mask does not wait for the device.
    load_LE = load_LE.to("cpu", torch.float64)
    present = [None] * len(all_routers) if present_LE is None else present_LE.cpu()
    for router, load_E, present_E in zip(all_routers, load_LE, present, strict=True):
        bias_E = router.e_score_correction_bias
        assert bias_E is not None
        assert bias_E.dtype == torch.float32, "the router bias was cast away from fp32"
        mean_load = load_E.mean() if present_E is None else load_E[present_E].mean()
        change_E = router.bias_update_rate * torch.sign(mean_load - load_E).float()
        if present_E is not None:
            change_E = torch.where(present_E, change_E - change_E[present_E].mean(), 0.0)
        bias_E += to_device(change_E, bias_E.device)
        if present_E is None:
            bias_E -= bias_E.mean()
