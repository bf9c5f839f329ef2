"""Runs PyTorch's causal `scaled_dot_product_attention` (SDPA) on batches of equally long documents.

Shape suffixes: T tokens, H query heads, G key/value heads, D head size, N documents of one length, S that length.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby

import torch
import torch.nn.functional as F
from torch import Tensor

from moe_fragment.models.attention.documents import Documents
from moe_fragment.models.attention.scores import ScoreOptions

_LARGEST_FUSED_HEAD = 128


def unpadded_sdpa(inputs: Sequence[Tensor], lengths: Sequence[int], options: ScoreOptions) -> Tensor:
    """Call SDPA once per run of equally long documents. `inputs` are query [T, H, D], key and value [T, G, D]."""
    shapes = [(len(list(run)), length) for length, run in groupby(lengths)]
    if len(shapes) == 1:
        return _batched_sdpa(inputs, shapes[0], options)
    # Slices instead of `split` would allocate a gradient of full size for every run.
    sizes = [count * length for count, length in shapes]
    runs = zip(*(tensor.split(sizes) for tensor in inputs), strict=True)
    return torch.cat([_batched_sdpa(run, shape, options) for run, shape in zip(runs, shapes, strict=True)])


def bucketed_sdpa(inputs: Sequence[Tensor], documents: Documents, options: ScoreOptions) -> Tensor:
    """Pad the documents to a few lengths, so that kernel launches do not grow with the number of documents.

    The padding exists only inside this function, so it never reaches the experts or a link.
    """
    buckets = documents.buckets
    if buckets is None:
        return unpadded_sdpa(inputs, documents.lengths, options)
    padded = [tensor.index_select(0, buckets.sources) for tensor in inputs]
    return unpadded_sdpa(padded, buckets.lengths, options).index_select(0, buckets.positions_T)


def _batched_sdpa(inputs: Sequence[Tensor], shape_NS: tuple[int, int], options: ScoreOptions) -> Tensor:
    query, key, value = (tensor.unflatten(0, shape_NS).transpose(1, 2) for tensor in inputs)
    return causal_sdpa(query, key, value, options).flatten(0, 1)


def causal_sdpa(query_NHSD: Tensor, key_NGSD: Tensor, value_NGSD: Tensor, options: ScoreOptions) -> Tensor:
    """Return causal attention within each of N rows, as [N, S, H, D]."""
    repeats = query_NHSD.shape[1] // key_NGSD.shape[1]
    if repeats > 1 and query_NHSD.is_cuda and not _has_fused_groups(value_NGSD):
        key_NGSD = key_NGSD.repeat_interleave(repeats, dim=1)
        value_NGSD = value_NGSD.repeat_interleave(repeats, dim=1)
    out_NHSD = F.scaled_dot_product_attention(
        query_NHSD,
        key_NGSD,
        value_NGSD,
        dropout_p=options.dropout,
        is_causal=True,
        scale=options.scale,
        enable_gqa=key_NGSD.shape[1] != query_NHSD.shape[1],
    )
    return out_NHSD.transpose(1, 2)


def _has_fused_groups(value_NGSD: Tensor) -> bool:
    """Return whether a fused GPU kernel takes grouped heads. SDPA's memory-efficient kernel does not."""
    is_supported = value_NGSD.dtype.itemsize == 2 and value_NGSD.shape[-1] <= _LARGEST_FUSED_HEAD
    return (
        is_supported and not torch.version.hip and torch.cuda.get_device_capability(value_NGSD.device)[0] >= 8
    )
