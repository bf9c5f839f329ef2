"""Losses as sums over tokens, so that they add up over micro-batches, ranks and clusters of unequal size.

The fleet divides once per step by the total number of label tokens. Load-balancing losses are computed per sequence
and weighted by its token count, so they too are independent of how a step is split into micro-batches.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
import torch.nn.functional as F

from moe_fragment.compilation.region import region
from moe_fragment.data.batch import IGNORED as IGNORED
from moe_fragment.data.batch import Batch as Batch
from moe_fragment.experts.interleave import run_interleaved
from moe_fragment.models.attention.decoder import attention_options
from moe_fragment.models.loss.balance import summed_balance_loss
from moe_fragment.models.loss.chunked import find_head
from moe_fragment.models.loss.head import loss_head
from moe_fragment.models.loss.terms import RouterLoss
from moe_fragment.models.moe_layers import expert_layers
from moe_fragment.models.peft_support import unwrap_peft
from moe_fragment.models.training_settings import wants_balance_loss


@dataclass(frozen=True)
class Losses:
    """Summed losses of one micro-batch: `total` is backpropagated, and `cross_entropy` (in nats) is logged.

    With a `Criterion`, `cross_entropy` holds its loss.
    """

    total: torch.Tensor
    cross_entropy: torch.Tensor
    tokens: int
    router_losses: Sequence[RouterLoss] = ()
    """The further terms of `total`, one for each interleaved part."""


@dataclass(frozen=True)
class Criterion:
    """A loss that replaces cross-entropy for one micro-batch."""

    loss: Callable[[torch.Tensor], torch.Tensor]
    """Maps the result of `label_log_probs` for the whole micro-batch to a summed loss."""
    sequence_weight: float | None = None
    """The weight of each sequence in the router losses. Default: its number of label tokens."""


def micro_batch_losses(
    model: Any,
    batch: Batch,
    *,
    auxiliary: bool = True,
    interleave: int = 1,
    criterion: Criterion | None = None,
) -> Losses:
    """Run a causal LM on a batch and return its losses, summed over tokens.

    `model` may be wrapped in a training engine. `auxiliary` adds the router losses. `interleave` splits the batch into
    that many parts, so that one part computes while another waits for remote experts. Values above 1 require calling
    `enable_interleaving` first.
    """
    options = {"use_cache": False, **(router_options(model) if auxiliary else {})}
    if interleave == 1:
        parts, part_outputs = [batch], [_outputs(model, model, batch, options)]
    else:
        parts = batch.parts(interleave)
        part_outputs = model(interleave=parts, **options)
    if criterion is not None:
        results = list(zip(parts, part_outputs, strict=True))
        return _criterion_losses(model, batch, results, criterion, auxiliary=auxiliary)
    totals = []
    cross_entropies = []
    router_losses = []
    for part, outputs in zip(parts, part_outputs, strict=True):
        cross_entropy = token_losses(outputs.logits, part)
        router_loss = auxiliary_loss(model, outputs, part) if auxiliary else None
        cross_entropies.append(cross_entropy.detach())
        if router_loss is None:
            totals.append(cross_entropy)
        else:
            totals.append(cross_entropy + router_loss.total.to(cross_entropy.dtype))
            router_losses.append(router_loss)
    return Losses(
        functools.reduce(torch.add, totals),
        functools.reduce(torch.add, cross_entropies),
        batch.tokens,
        router_losses,
    )


def _criterion_losses(
    model: Any, batch: Batch, results: Sequence[tuple[Batch, Any]], criterion: Criterion, *, auxiliary: bool
) -> Losses:
    """Apply `criterion` to the model's outputs for all interleaved parts of `batch` at once."""
    log_probs = []
    other_losses = []
    router_losses = []
    for index, (part, outputs) in enumerate(results):
        log_probs_BS = label_log_probs(outputs.logits, part)
        if index and part.filler:  # not a part of the batch, but it must stay in the backward pass
            other_losses.append(log_probs_BS.sum())
        else:
            log_probs.append(log_probs_BS)
        if auxiliary and (router_loss := auxiliary_loss(model, outputs, part, criterion)) is not None:
            other_losses.append(router_loss.total)
            router_losses.append(router_loss)
    loss = criterion.loss(batch.concatenate(log_probs))
    return Losses(sum(other_losses, loss), loss.detach(), batch.tokens, router_losses)


def _outputs(forward: Any, model: Any, batch: Batch, options: Mapping[str, Any]) -> Any:
    with loss_head(model, batch) as normalize:
        outputs = forward(input_ids=batch.input_ids, **batch_options(model, batch), **options)
    outputs.logits = normalize(outputs.logits)
    return outputs


def batch_options(model: Any, batch: Batch, *, head: bool = True) -> dict[str, Any]:
    """Return the keyword arguments, such as masks and position ids, for running `model` on `batch`.

    Run the model inside `loss_head`. Pass `head=False` when calling only the decoder, without the language-model head.
    """
    options = {"attention_mask": batch.attention_mask, **attention_options(model, batch)}
    if batch.position_ids is not None:
        options["position_ids"] = batch.position_ids
    if batch.lengths is not None:
        if head and find_head(model) is None:
            options["logits_to_keep"] = batch.labels != IGNORED
        if getattr(model, "module", model).config.model_type == "moe_fragment":
            options["token_mask"] = batch.token_mask()
    return options


def enable_interleaving(model: Any) -> None:
    """Patch `model` so that one batch can compute while another waits for experts on other clusters.

    The model's experts must already be split across clusters. Afterwards, `model(interleave=batches)` returns one
    output per batch. All batches run inside one forward call, so that the training engine's thread-local context
    managers apply to every batch.
    """
    original_forward = model.forward

    def forward(*inputs: Any, interleave: Sequence[Batch] | None = None, **options: Any) -> Any:
        if interleave is None:
            return original_forward(*inputs, **options)
        counts = model.fragmented.counts
        return run_interleaved(
            [functools.partial(_outputs, original_forward, model, batch, options) for batch in interleave],
            lambda index: model.fragmented.count(counts and not interleave[index].filler),
        )

    model.forward = forward


def token_losses(logits_BSV: torch.Tensor, batch: Batch) -> torch.Tensor:
    """Return the summed cross-entropy of a batch's label tokens in nats, computed in at least fp32.

    The logits are [B, S, V], or [T, V] if they were computed only at the T positions with a loss. A last
    dimension of size 1 holds the labels' log-probabilities instead, as `chunked_head` returns them.
    """
    labels = _labels_for(logits_BSV, batch)
    if logits_BSV.shape[-1] == 1:
        return -_at_least_fp32(logits_BSV).flatten().where(labels != IGNORED, 0).sum()
    return _cross_entropy(logits_BSV.flatten(0, -2), labels)


@region("cross-entropy", needs_grad=True, logits_TV=[0], labels_T=[0])
def _cross_entropy(logits_TV: torch.Tensor, labels_T: torch.Tensor) -> torch.Tensor:
    return F.cross_entropy(_at_least_fp32(logits_TV), labels_T, ignore_index=IGNORED, reduction="sum")


def _at_least_fp32(logits: torch.Tensor) -> torch.Tensor:
    return logits.float() if logits.dtype.itemsize < 4 else logits


def label_log_probs(logits_BSV: torch.Tensor, batch: Batch) -> torch.Tensor:
    """Return the log-probability of each label as [B, S], with 0 where a position has no loss.

    The logits may have any form that `token_losses` accepts.
    """
    exact = _at_least_fp32(logits_BSV)
    labels = _labels_for(exact, batch)
    if exact.shape[-1] == 1:
        values = exact.flatten().where(labels != IGNORED, 0)
    else:
        values = -F.cross_entropy(exact.flatten(0, -2), labels, ignore_index=IGNORED, reduction="none")
    if exact.dim() == 3:
        return values.view(batch.labels.shape)
    positions, _ = batch.targets
    return values.new_zeros(batch.labels.numel()).index_copy(0, positions, values).view(batch.labels.shape)


def _labels_for(logits: torch.Tensor, batch: Batch) -> torch.Tensor:
    """Return the label of each position in `logits`. Two-dimensional logits cover only the positions with a loss."""
    if logits.dim() == 3:
        return batch.labels.flatten()
    _, labels = batch.targets
    return labels


def router_options(model: Any) -> dict[str, bool]:
    """Return the keyword arguments that make the model's forward pass output its router logits.

    The load-balancing loss needs these logits (see transformers issue #44242). The result is empty if the model has no
    such loss or computes the loss internally.
    """
    return {"output_router_logits": True} if transformers_auxiliary_weight(model) > 0 else {}


def auxiliary_loss(
    model: Any, outputs: Any, batch: Batch, criterion: Criterion | None = None
) -> RouterLoss | None:
    """Return the routers' auxiliary loss for a batch, or None if it has none.

    The loss is multiplied by its coefficient and by the number of label tokens. It is a sum over layers and sequences,
    so each pipeline stage can add its own part. `criterion` may weight the sequences differently.
    """
    sequence_weight = None if criterion is None or batch.filler else criterion.sequence_weight
    if weight := transformers_auxiliary_weight(model):
        if not outputs.router_logits:
            return None
        return RouterLoss(
            weight * _transformers_auxiliary(model, outputs.router_logits, batch, sequence_weight)
        )
    # Only FragmentMoe's `aux_loss` includes its coefficients.
    if getattr(model, "module", model).config.model_type != "moe_fragment" or outputs.aux_loss is None:
        return None
    terms = batch.tokens if sequence_weight is None else sequence_weight * len(batch.spans())
    z_loss = None if outputs.z_loss is None else terms * outputs.z_loss.detach()
    return RouterLoss(terms * outputs.aux_loss, z_loss)


def _transformers_auxiliary(
    model: Any, router_logits: tuple[torch.Tensor, ...], batch: Batch, sequence_weight: float | None
) -> torch.Tensor:
    """Compute the load-balancing loss of a transformers model separately for each sequence.

    The losses are weighted by `sequence_weight` or by token count, summed over sequences and averaged over layers.

    This replaces the model's own `aux_loss`, which pools all sequences and layers and so cannot be split over
    micro-batches or pipeline stages. The two definitions agree when routing is balanced.
    """
    inner = unwrap_peft(getattr(model, "module", model))
    fragmented = getattr(inner, "fragmented", None)
    # Not len(router_logits): a pipeline stage has only some layers, and hash-routed layers have no logits.
    layers = len(expert_layers(inner)) if fragmented is None else len(fragmented.placement.layers)
    return summed_balance_loss(router_logits, inner.num_experts_per_tok, batch, sequence_weight) / layers


def transformers_auxiliary_weight(model: Any) -> float:
    """Return the coefficient with which a transformers model's load-balancing loss is added to its training loss.

    The result is 0 for this project's FragmentMoe model, which scales its auxiliary loss internally.
    """
    config = getattr(model, "module", model).config
    if config.model_type == "moe_fragment" or not wants_balance_loss(model):
        return 0.0
    return float(getattr(config, "router_aux_loss_coef", 0.0) or 0.0)
