"""Computes a causal LM's cross-entropy without ever holding all logits.

A token's loss is `logsumexp(logits) - logits[label]`. The LM head computes both terms over one chunk of the vocabulary
at a time, and recomputes each chunk in backward. The head is still called once and returns the labels' logits. ZeRO-3
therefore sees the same module calls on every rank, and each parameter gets one gradient. A compiled run keeps up
to `MAX_KEPT_LOGITS` logits for backward instead, in the model's precision.

torch's `linear_cross_entropy` splits the tokens instead. It cannot soft-cap logits, and sums the weight gradient over
chunks, which costs either precision or fp32 copies of the head. `benchmarks.train.kernels` compares the two.

Shape suffixes: T tokens, D model width, V vocabulary, P chunks, C entries of one chunk, N trained token rows.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
import torch.nn.functional as F
from torch import nn

from moe_fragment.compilation.region import is_compiling_regions, region
from moe_fragment.data.batch import IGNORED
from moe_fragment.experts.tensor_parallel import TensorParallel
from moe_fragment.models.fsdp_support import original_class
from moe_fragment.models.peft_support import unwrap_peft
from moe_fragment.models.token_rows import TokenRowLinear
from moe_fragment.schema import ConfigError
from moe_fragment.settings.train import LOGIT_CHUNKS, MAX_KEPT_LOGITS, MAX_WHOLE_LOGITS

_ALIGNMENT = 64
"""Chunk sizes are multiples of this, for tensor cores."""
_CHECK_EVERY = 256
"""Forward passes between two comparisons of a model's logits with `LogitTransform`. Each waits for the device."""


@dataclass(frozen=True)
class LogitTransform:
    """What a model does to the output of its LM head.

    It keeps the first `vocabulary` logits and multiplies them by `scale`. It then applies `cap * tanh(x / cap)`. None
    skips a step.
    """

    vocabulary: int | None = None
    scale: float = 1.0
    cap: float | None = None

    @staticmethod
    def of(config: Any) -> LogitTransform:
        """Return the transform of the model with this transformers configuration."""
        match config.model_type:
            case "granitemoe" | "granitemoe_swa" | "granitemoehybrid" | "granitemoeshared":
                return LogitTransform(scale=1 / config.logits_scaling)
            case "cohere2_moe":
                return LogitTransform(scale=config.logit_scale)
            case "beam" | "gemma4_text" | "inkling2_text" | "inkling2_loop_text":
                return LogitTransform(cap=config.final_logit_softcapping)
            case "inkling_text":
                return LogitTransform(vocabulary=config.unpadded_vocab_size)
        return LogitTransform()

    def apply_(self, logits: torch.Tensor) -> torch.Tensor:
        """Scale and soft-cap `logits` in place, and return them."""
        if self.cap is not None:
            return logits.mul_(self.scale / self.cap).tanh_().mul_(self.cap)
        return logits if self.scale == 1 else logits.mul_(self.scale)


@dataclass
class _HeadCall:
    """The labels of one forward pass, and the LM head's results if it ran in chunks."""

    model: Any
    labels: torch.Tensor
    transform: LogitTransform
    tensor_parallel: TensorParallel | None
    results: tuple[torch.Tensor, torch.Tensor] | None = None

    def normalize(self, logits: torch.Tensor) -> torch.Tensor:
        if self.results is None:
            return logits
        label_T1, logsumexp_T1 = self.results
        if self._is_check_due():
            self._check(logits, label_T1)
        self.model.lm_head.unchecked_passes -= 1
        return logits - logsumexp_T1.view_as(logits)

    def _is_check_due(self) -> bool:
        head = self.model.lm_head
        return getattr(head, "checked_hooks", None) != self._hooks() or head.unchecked_passes <= 0

    def _hooks(self) -> list[int]:
        """Return the ids of the hooks that could change the logits."""
        return [*self.model._forward_hooks, *self.model.lm_head._forward_hooks]

    def _check(self, logits: torch.Tensor, label_T1: torch.Tensor) -> None:
        expected = self.transform.apply_(label_T1.detach().clone()).view_as(logits)
        if ((logits.detach() - expected).abs() > 1e-4 * (1 + expected.abs())).any():
            raise ConfigError(
                "model: the logits change after the LM head in a way that the chunked cross-entropy does not "
                "reproduce. Remove any hook on the head, or compute the loss in your own training loop"
            )
        self.model.lm_head.checked_hooks = self._hooks()
        self.model.lm_head.unchecked_passes = _CHECK_EVERY


# Not an attribute of the head, because interleaved forward passes are in progress at the same time.
_call: ContextVar[_HeadCall | None] = ContextVar("head_call", default=None)


def find_head(model: Any) -> Any:
    """Return the LM head of a causal LM, or None for a custom model class, which may use its head in any way."""
    model = unwrap_peft(getattr(model, "module", model))
    family = original_class(model)
    is_known = family.__module__.startswith(("transformers.models.", "moe_fragment."))
    return getattr(model, "lm_head", None) if is_known and family.__name__.endswith("ForCausalLM") else None


@contextmanager
def chunked_head(model: Any, labels: torch.Tensor) -> Iterator[Callable[[torch.Tensor], torch.Tensor]]:
    """Keep one forward pass of `model` from holding all its logits at once.

    Yields a function to apply to the `logits` that the model returns. If the LM head ran in chunks, the function
    returns the log-probability of each label, with a last dimension of size 1. Otherwise it returns the logits
    unchanged. That happens for small batches, custom model classes, and custom heads.

    `labels` holds one label for each position that reaches the head.
    """
    model = unwrap_peft(getattr(model, "module", model))
    head = find_head(model)
    if (
        type(head) not in (nn.Linear, TokenRowLinear)
        or labels.numel() * head.out_features <= MAX_WHOLE_LOGITS
    ):
        yield lambda logits: logits
        return
    vars(head).setdefault("forward", partial(_head_forward, head))
    group = model.fragmented.tensor_parallel if hasattr(model, "fragmented") else None
    call = _HeadCall(model, labels, LogitTransform.of(model.config.get_text_config(decoder=True)), group)
    token = _call.set(call)
    try:
        yield call.normalize
    finally:
        _call.reset(token)


def _head_forward(head: nn.Linear, hidden: torch.Tensor) -> torch.Tensor:
    """Return only the labels' logits for a large batch inside `chunked_head`, and all logits otherwise."""
    call, positions = _call.get(), hidden.shape[:-1]
    if call is None or positions.numel() * head.out_features <= MAX_WHOLE_LOGITS:
        return type(head).forward(head, hidden)
    if torch.is_autocast_enabled(hidden.device.type):
        hidden = hidden.to(torch.get_autocast_dtype(hidden.device.type))
    labels_T = call.labels.flatten()
    hidden_TD, labels_T = hidden.flatten(0, -2), labels_T.where(labels_T != IGNORED, 0)
    if (group := call.tensor_parallel) is not None:
        hidden_TD, labels_T = group.scatter(hidden_TD, labels_T)
    rows = (head.token_rows, head.token_index, head.token_ids) if isinstance(head, TokenRowLinear) else ()
    results = ChunkedLogits.apply(hidden_TD, head.weight, head.bias, labels_T, call.transform, *rows)
    if group is not None:
        results = tuple(group.gather(result, positions.numel()) for result in results)
    label_T1, _ = call.results = results
    return label_T1.view(*positions, 1)


class ChunkedLogits(torch.autograd.Function):
    """A linear layer that returns only the two values per token that cross-entropy needs.

    The first is the label's logit before `transform`, or NaN for a label outside the vocabulary. The second is the
    logsumexp of all logits after `transform`. Both have shape [tokens, 1] and at least fp32 precision.

    If given, `rows_ND` replaces the rows `index_N` of a frozen weight. `ids` holds the same sorted indices on the host.
    """

    @staticmethod
    def forward(
        ctx: Any,
        hidden_TD: torch.Tensor,
        weight_VD: torch.Tensor,
        bias_V: torch.Tensor | None,
        labels_T: torch.Tensor,
        transform: LogitTransform,
        rows_ND: torch.Tensor | None = None,
        index_N: torch.Tensor | None = None,
        ids: tuple[int, ...] = (),
    ) -> tuple[torch.Tensor, torch.Tensor]:
        """Reduce the logits one chunk of the vocabulary at a time."""
        weight = _HeadWeight(weight_VD, rows_ND, index_N, ids)
        chunks, column_PT1, inside_PT1 = _chunks(len(weight_VD[: transform.vocabulary]), labels_T)
        keeps = is_compiling_regions() and len(hidden_TD) * len(weight_VD) <= MAX_KEPT_LOGITS
        kept = []
        reduced = []
        for chunk, column_T1 in zip(chunks, column_PT1, strict=True):
            logits_TC = _linear(hidden_TD, weight.read(chunk), bias_V, chunk)
            reduced.append(_reduce_logits(logits_TC, column_T1, transform))
            if keeps and any(ctx.needs_input_grad):
                kept.append(logits_TC)
            del logits_TC
        label_PT1, max_PT1, sum_PT1 = map(torch.stack, zip(*reduced, strict=True))
        label_T1 = label_PT1.masked_fill_(~inside_PT1, 0).sum(0).masked_fill_(~inside_PT1.any(0), math.nan)
        logsumexp_T1 = sum_PT1.log_().add_(max_PT1).logsumexp(0)
        # A view of the weight would keep ZeRO-3 from freeing it until backward.
        ctx.save_for_backward(hidden_TD, weight_VD, bias_V, labels_T, logsumexp_T1, rows_ND, index_N, *kept)
        ctx.ids = ids
        ctx.transform = transform
        return label_T1, logsumexp_T1

    @staticmethod
    def backward(ctx: Any, grad_label_T1: torch.Tensor, grad_logsumexp_T1: torch.Tensor) -> Any:
        """Recompute the logits unless they were kept, and return the gradients of input, weight, bias and rows."""
        hidden_TD, weight_VD, bias_V, labels_T, logsumexp_T1, rows_ND, index_N, *kept = ctx.saved_tensors
        weight = _HeadWeight(weight_VD, rows_ND, index_N, ctx.ids)
        transform, dtype = ctx.transform, logsumexp_T1.dtype
        grad_TD = torch.zeros_like(hidden_TD, dtype=dtype) if ctx.needs_input_grad[0] else None
        grad_VD = torch.zeros_like(weight_VD) if ctx.needs_input_grad[1] else None
        grad_V = torch.zeros_like(bias_V) if ctx.needs_input_grad[2] else None
        grad_ND = None if rows_ND is None else torch.zeros_like(rows_ND)
        chunks, column_PT1, inside_PT1 = _chunks(len(weight_VD[: transform.vocabulary]), labels_T)
        grad_label_PT1 = grad_label_T1 * inside_PT1
        scaled_grad_T1 = grad_logsumexp_T1 * transform.scale
        for index, chunk in enumerate(chunks):
            weight_CD = weight.read(chunk)
            grad_TC = _logits_gradient(
                kept[index] if kept else _linear(hidden_TD, weight_CD, bias_V, chunk),
                logsumexp_T1,
                scaled_grad_T1,
                column_PT1[index],
                grad_label_PT1[index],
                transform,
            )
            if grad_TD is not None:
                grad_TD += grad_TC @ weight_CD.to(hidden_TD.dtype)
            if grad_VD is not None:
                grad_VD[chunk] = grad_TC.T @ hidden_TD
            if grad_V is not None:
                grad_V[chunk] = grad_TC.sum(0)
            if grad_ND is not None and (rows := weight.rows_in(chunk)) is not None:
                grad_ND[rows] = grad_TC[:, index_N[rows] - chunk.start].T @ hidden_TD
            del grad_TC, weight_CD
        return grad_TD, grad_VD, grad_V, None, None, grad_ND, None, None


def _to_fp32(logits_TC: torch.Tensor) -> torch.Tensor:
    """Return the logits in at least fp32, for in-place operators. A compiled run may still need the originals."""
    dtype = torch.promote_types(logits_TC.dtype, torch.float32)
    return logits_TC.to(dtype, copy=is_compiling_regions())


@region("chunked loss", logits_TC=[0, 1], column_T1=[0])
def _reduce_logits(
    logits_TC: torch.Tensor, column_T1: torch.Tensor, transform: LogitTransform
) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
    """Return each token's logit in `column_T1`, its largest transformed logit, and `sum(exp(logit - largest))`."""
    logits_TC = _to_fp32(logits_TC)
    label_T1 = logits_TC.gather(1, column_T1)
    max_T1 = transform.apply_(logits_TC).amax(1, keepdim=True)
    return label_T1, max_T1, logits_TC.sub_(max_T1).exp_().sum(1, keepdim=True)


@region(
    "chunked loss gradient",
    logits_TC=[0, 1],
    logsumexp_T1=[0],
    scaled_grad_T1=[0],
    column_T1=[0],
    grad_label_T1=[0],
)
def _logits_gradient(
    logits_TC: torch.Tensor,
    logsumexp_T1: torch.Tensor,
    scaled_grad_T1: torch.Tensor,
    column_T1: torch.Tensor,
    grad_label_T1: torch.Tensor,
    transform: LogitTransform,
) -> torch.Tensor:
    """Return the gradient of one chunk of logits, in their dtype."""
    grad_TC = transform.apply_(_to_fp32(logits_TC))
    factor = scaled_grad_T1
    if transform.cap is not None:  # tanh' = 1 - tanh^2
        factor = (grad_TC / transform.cap).square_().sub_(1).mul_(-factor)
    grad_TC.sub_(logsumexp_T1).exp_().mul_(factor)
    if torch.compiler.is_dynamo_compiling():  # A scatter would not be fused with the cast.
        columns_C = torch.arange(grad_TC.shape[1], device=grad_TC.device)
        grad_TC += torch.where(columns_C == column_T1, grad_label_T1, 0)
    else:
        grad_TC.scatter_add_(1, column_T1, grad_label_T1)
    # Round last: the label's two terms nearly cancel, and fp16 underflows without the loss scale.
    return grad_TC.to(logits_TC.dtype)


@dataclass(frozen=True)
class _HeadWeight:
    """The weight of an LM head, and the trained rows that replace some of its rows."""

    weight_VD: torch.Tensor
    rows_ND: torch.Tensor | None
    index_N: torch.Tensor | None
    ids: tuple[int, ...]

    def rows_in(self, chunk: slice) -> slice | None:
        """Return the part of `rows_ND` that lies in a chunk of the vocabulary, or None if it is empty."""
        start = bisect_left(self.ids, chunk.start)
        stop = bisect_left(self.ids, chunk.stop)
        return slice(start, stop) if start < stop else None

    def read(self, chunk: slice) -> torch.Tensor:
        """Return a chunk of the weight. Only a chunk with trained rows is copied."""
        rows = self.rows_in(chunk)
        if rows is None or self.rows_ND is None or self.index_N is None:
            return self.weight_VD[chunk]
        return self.weight_VD[chunk].index_copy(0, self.index_N[rows] - chunk.start, self.rows_ND[rows])


def _chunks(vocabulary: int, labels_T: torch.Tensor) -> tuple[list[slice], torch.Tensor, torch.Tensor]:
    """Return the chunks of the vocabulary, the labels' columns in each, and a mask of the labels that each contains."""
    size = _ALIGNMENT * math.ceil(vocabulary / (LOGIT_CHUNKS * _ALIGNMENT))
    chunks = [slice(start, min(start + size, vocabulary)) for start in range(0, vocabulary, size)]
    start_P11 = torch.arange(0, vocabulary, size, device=labels_T.device).view(-1, 1, 1)
    labels_T1 = labels_T.unsqueeze(1)
    column_PT1 = (labels_T1.clamp(max=vocabulary - 1) - start_P11).clamp_(0, size - 1)
    return chunks, column_PT1, column_PT1 + start_P11 == labels_T1


def _linear(
    hidden_TD: torch.Tensor, weight_CD: torch.Tensor, bias_V: torch.Tensor | None, chunk: slice
) -> torch.Tensor:
    bias_C = None if bias_V is None else bias_V[chunk].to(hidden_TD.dtype)
    return F.linear(hidden_TD, weight_CD.to(hidden_TD.dtype), bias_C)
