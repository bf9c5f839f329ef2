"""Registers attention per document as an attention implementation of transformers.

A decoder that gets a `DocumentMask` as its `attention_mask` hands it to the mask function, which adds the sliding
window of each layer type, and then to its layers. Any other call, such as generation with a cache, runs as with `sdpa`.
transformers does not save the name of the implementation, so saved models do not need this package.

Shape suffixes: B rows, S tokens per row, T all tokens (B * S), H query heads, G key/value heads, D head size.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn
from transformers import AttentionInterface, AttentionMaskInterface
from transformers.integrations.sdpa_attention import sdpa_attention_forward
from transformers.masking_utils import sdpa_mask

from moe_fragment.models.attention.documents import Documents
from moe_fragment.models.attention.functional import document_attention
from moe_fragment.models.attention.scores import ScoreOptions, masked_attention

IMPLEMENTATION = "per_document"


class DocumentMask:
    """Stands in for an attention mask over all tokens. It is no dataclass, because FSDP would copy one."""

    ndim = 1
    """transformers reads this and `shape`, and interprets only masks with two or four dimensions."""

    def __init__(self, documents: Documents, window: int | None = None) -> None:
        self.documents = documents
        self.window = window
        self.shape = (documents.offsets[-1],)


def register() -> None:
    """Make `IMPLEMENTATION` a valid `attn_implementation`. Registration is idempotent."""
    AttentionInterface.register(IMPLEMENTATION, _attention_forward)
    AttentionMaskInterface.register(IMPLEMENTATION, _create_mask)


def _create_mask(*, attention_mask: Any = None, local_size: int | None = None, **options: Any) -> Any:
    if isinstance(attention_mask, DocumentMask):
        # Some families, such as Qwen2-MoE, give their window only to the mask and not to the attention function.
        return DocumentMask(attention_mask.documents, local_size)
    return sdpa_mask(attention_mask=attention_mask, local_size=local_size, **options)


def _attention_forward(
    module: nn.Module,
    query_BHSD: Tensor,
    key_BGSD: Tensor,
    value_BGSD: Tensor,
    attention_mask: DocumentMask | Tensor | None,
    **kwargs: Any,
) -> tuple[Tensor, None]:
    """Return the attention output [B, S, H, D], and None in place of the attention probabilities."""
    inputs = (query_BHSD, key_BGSD, value_BGSD)
    rows, _, length, head_size = query_BHSD.shape
    sinks_H = kwargs.get("s_aux")
    options = ScoreOptions(
        scale=kwargs.get("scaling") or head_size**-0.5,
        window=attention_mask.window if isinstance(attention_mask, DocumentMask) else None,
        softcap=kwargs.get("softcap"),
        dropout=kwargs.get("dropout") or 0.0,
    )
    if isinstance(attention_mask, DocumentMask):
        documents = attention_mask.documents
        query_THD, key_TGD, value_TGD = (tensor.transpose(1, 2).flatten(0, 1) for tensor in inputs)
        out_THD = document_attention(query_THD, key_TGD, value_TGD, sinks_H, documents, options)
        if documents.left_padding_BS is not None:
            out_THD = out_THD.masked_fill(documents.left_padding_BS.reshape(-1, 1, 1), 0)
        return out_THD.unflatten(0, (rows, length)).contiguous(), None
    if sinks_H is None and options.softcap is None:
        return sdpa_attention_forward(module, *inputs, attention_mask, **kwargs)[0], None
    # `sdpa_mask` omits a mask that is only causal.
    if attention_mask is None and length > 1 and kwargs.get("is_causal") is not False:
        attention_mask = query_BHSD.new_ones(length, key_BGSD.shape[2], dtype=torch.bool).tril()
    return masked_attention(*inputs, sinks_H, attention_mask, options), None
