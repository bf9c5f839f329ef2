"""Losses as sums: the only form that adds up over micro-batches, ranks and clusters of unequal size.

Each micro-batch contributes the sum of its token losses. The fleet divides once per step by the true number of
loss-bearing tokens. Balance losses belong to a sequence, so that they too are sums, however a step's sequences are cut
into micro-batches: each is a mean over tokens, and weighted with their number.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
import torch.nn.functional as F

from moe_fragment.data.batch import IGNORED as IGNORED
from moe_fragment.data.batch import Batch as Batch
from moe_fragment.experts.interleave import in_turns
from moe_fragment.models.fragment import expert_layers


@dataclass(frozen=True)
class Losses:
    """Sums over one micro-batch: `total` is backpropagated, `cross_entropy` is what people look at (nats)."""

    total: torch.Tensor
    cross_entropy: torch.Tensor
    tokens: int


def micro_batch_losses(model: Any, batch: Batch, *, auxiliary: bool = True, turns: int = 1) -> Losses:
    """Run `model` (a transformers causal LM or an engine around one) on a batch.

    Args:
        model: called with input_ids and `batch_options`.
        batch: on the model's device.
        auxiliary: whether to add the router losses, as in training.
        turns: parts in which the batch takes turns; more than one only with a model that `let_parts_take_turns`.
    """
    options = {"use_cache": False, **(router_options(model) if auxiliary else {})}
    if turns == 1:
        own, found = [batch], [_outputs(model, model, batch, options)]
    else:
        own = batch.parts(turns)
        found = model(turns=own, **options)
    totals, cross_entropies = [], []
    for part, outputs in zip(own, found, strict=True):
        cross_entropy = token_losses(outputs.logits, part)
        router_loss = auxiliary_loss(model, outputs, part) if auxiliary else None
        cross_entropies.append(cross_entropy.detach())
        totals.append(
            cross_entropy if router_loss is None else cross_entropy + router_loss.to(cross_entropy.dtype)
        )
    return Losses(
        functools.reduce(torch.add, totals), functools.reduce(torch.add, cross_entropies), batch.tokens
    )


def _outputs(forward: Any, model: Any, batch: Batch, options: Mapping[str, Any]) -> Any:
    return forward(input_ids=batch.input_ids, **batch_options(model, batch), **options)


def batch_options(model: Any, batch: Batch, *, head: bool = True) -> dict[str, Any]:
    """Return the arguments that describe a batch to a causal LM, or to its decoder if `head` is false."""
    options = {"attention_mask": batch.attention_mask}
    if batch.position_ids is not None:
        options["position_ids"] = batch.position_ids
    if batch.lengths is not None:
        if head:
            options["logits_to_keep"] = batch.labels != IGNORED
        if getattr(model, "module", model).config.model_type == "moe_fragment":
            options["token_mask"] = batch.token_mask()
    return options


def let_parts_take_turns(model: Any) -> None:
    """Have a fragmented model take batches as `turns`, and return the outputs of each; see `experts.turns`.

    That happens inside its forward, so that whatever an engine around it opens for a thread is open for all parts.
    """
    whole = model.forward

    def forward(*inputs: Any, turns: Sequence[Batch] | None = None, **options: Any) -> Any:
        if turns is None:
            return whole(*inputs, **options)
        counts = model.fragmented.counts
        return in_turns(
            [functools.partial(_outputs, whole, model, batch, options) for batch in turns],
            lambda index: model.fragmented.count(counts and not turns[index].filler),
        )

    model.forward = forward


def token_losses(logits_BSV: torch.Tensor, batch: Batch) -> torch.Tensor:
    """Sum of the cross-entropies (nats) of a batch's loss-bearing tokens, in fp32 at least.

    The logits are [B, S, V], or [T, V] if they were computed only at the T positions with a loss.
    """
    exact = logits_BSV.float() if logits_BSV.dtype.itemsize < 4 else logits_BSV
    labels = batch.labels[batch.labels != IGNORED] if exact.dim() == 2 else batch.labels.flatten()
    return F.cross_entropy(exact.flatten(0, -2), labels, ignore_index=IGNORED, reduction="sum")


def router_options(model: Any) -> dict[str, bool]:
    """What a model must be called with to give what `auxiliary_loss` needs.

    A stock model returns router logits only when asked for them (transformers#44242).
    """
    return {"output_router_logits": True} if stock_auxiliary_weight(model) > 0 else {}


def auxiliary_loss(model: Any, outputs: Any, batch: Batch) -> torch.Tensor | None:
    """Router losses of the layers that ran, coefficients applied, weighted with the batch's loss-bearing tokens.

    A sum over layers as well as over sequences, so that each stage of a pipeline can add its own. None without any.

    Args:
        model: a causal LM, a stage of one, or an engine around one.
        outputs: of it or of its decoder.
        batch: that it ran on.
    """
    if weight := stock_auxiliary_weight(model):
        logits = outputs.router_logits
        return weight * _stock_auxiliary(model, logits, batch) if logits else None
    router_loss = getattr(outputs, "aux_loss", None)
    return None if router_loss is None else batch.tokens * router_loss


def _stock_auxiliary(model: Any, router_logits: tuple[torch.Tensor, ...], batch: Batch) -> torch.Tensor:
    """A stock family's own balance loss of each sequence and layer, weighted with its loss-bearing tokens and summed,
    and divided by the number of the whole model's MoE layers.

    The one in its output is of the whole micro-batch, which is not a sum over sequences, and multiplies the load of one
    layer with the scores of another, which is none over layers. Where routing is balanced all have the same value.
    """
    inner = getattr(model, "module", model)
    balance = sys.modules[type(inner).__module__].load_balancing_loss_func
    fragmented = getattr(inner, "fragmented", None)
    # Not those that gave logits: a stage has some of them, and a layer that routes by a table has none.
    layers = len(expert_layers(inner)) if fragmented is None else len(fragmented.placement.layers)
    has_loss_T = (batch.labels != IGNORED).flatten().cpu()
    terms = []
    # Sequences without a loss stay in the graph with weight 0: under ZeRO-3 all ranks run the same backward.
    for row, span in enumerate(batch.spans()):
        tokens = int(has_loss_T[span].sum())
        mask = batch.attention_mask[row : row + 1] if batch.attention_mask is not None and tokens else None
        for layer_TE in router_logits:
            own_TE = layer_TE[span]
            terms.append(tokens * balance((own_TE,), inner.num_experts, inner.num_experts_per_tok, mask))
    return torch.stack(terms).sum() / layers


def stock_auxiliary_weight(model: Any) -> float:
    """Coefficient of a stock model's auxiliary loss, which its output leaves unweighted; 0 for FragmentMoe.

    FragmentMoe returns its router losses weighted and summed.
    """
    config = getattr(model, "module", model).config
    if config.model_type == "moe_fragment":
        return 0.0
    return float(getattr(config, "router_aux_loss_coef", 0.0) or 0.0)
