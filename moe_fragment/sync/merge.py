"""Computes the sum or the weighted mean of several clusters' compressed updates.

Sums run in ascending cluster order, with operators that round alike on all devices. All clusters therefore compute
bitwise identical results.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Literal

import numpy as np
import torch

from moe_fragment.codecs import Codec
from moe_fragment.codecs.chunks import chunks
from moe_fragment.codecs.stage import Decoder
from moe_fragment.sync.error_feedback import EncodedUpdate

DivideBy = Literal["clusters", "contributors"]
_Terms = Sequence[tuple[torch.Tensor | EncodedUpdate, float]]
"""The compressed updates to add up, each with its weight."""


def decoded_sum(codec: Codec, decoders: Sequence[Decoder], out: torch.Tensor) -> None:
    """Add up, in order, the vectors that `decoders` of the dense `codec` provide, and write the sum to `out`.

    A chunk of `out` is written only after all decoders have been called for it, so they may still read it.
    """
    step = codec.values.chunk_size(len(out), out.device)
    buffers = codec.scratch.get("terms", 2 * step, torch.float32, out.device).view(2, step)
    first, *others = decoders
    for span, chunk in chunks(out, step):
        total, term = buffers[:, : len(chunk)]
        first(span, total)
        for decode in others:
            decode(span, term)
            torch.add(total, term, out=chunk if decode is others[-1] else total)
        if not others:
            chunk.copy_(total)


def decoded_mean(
    codec: Codec,
    payloads: Mapping[int, torch.Tensor | EncodedUpdate],
    weights: Mapping[int, float],
    size: int,
    divide_by: DivideBy = "clusters",
    *,
    out: torch.Tensor | None = None,
) -> torch.Tensor:
    """Decode each cluster's payload and return the weighted mean, fp32 [size].

    For sparse payloads, `divide_by="clusters"` treats unsent elements as zero (SparseLoCo, arXiv 2508.15706, eq. 3).
    `"contributors"` averages each element over the clusters that sent it, making it up to C times larger with C
    clusters (as in the code of DeMo and templar). Only the ratios of `weights` matter. Elements that no cluster sent
    are zero.

    A payload that is already decoded can be passed as its `EncodedUpdate`. The result is written to `out` if given,
    which may be the tensor that holds that update's values.

    Raises:
        ValueError: a payload is corrupt. The contents of `out` are then undefined.
    """
    out = torch.empty(size, dtype=torch.float32) if out is None else out
    total_weight = sum(weights[cluster] for cluster in payloads)
    terms = [
        (payloads[cluster], weights[cluster] / total_weight)
        for cluster in sorted(payloads)
        if weights[cluster]
    ]
    if not terms:
        out.zero_()
    elif codec.sparse:
        _sum_sparse(codec, terms, out, divide_by)
    else:
        _sum_dense(codec, terms, out)
    return out


def _sum_dense(codec: Codec, terms: _Terms, out: torch.Tensor) -> None:
    step = codec.values.chunk_size(len(out), out.device)
    sources = [
        chunks(term.values, step) if isinstance(term, EncodedUpdate) else codec.decode_chunks(term, len(out))
        for term, _ in terms
    ]
    partial = codec.scratch.get("partial sum", step, torch.float32, out.device)
    wide = codec.scratch.get("wide terms", 2 * step, torch.float64, out.device).view(2, step)
    for _, chunk in chunks(out, step):
        total, (wide_total, wide_term) = None, wide[:, : len(chunk)]
        for source, (_, share) in zip(sources, terms, strict=True):
            # Only the last addition may write to `out`, which can hold one of the terms.
            target, term = chunk if source is sources[-1] else partial[: len(chunk)], next(source)[1]
            if total is None:
                total = torch.mul(term, share, out=target).add_(0.0)  # turns -0 into 0
            else:
                # Only some devices fuse the multiplication and addition. In fp64 this makes no difference, because
                # the product of two fp32 numbers is exact.
                alpha = float(np.float32(share))
                total = target.copy_(wide_total.copy_(total).add_(wide_term.copy_(term), alpha=alpha))


def _sum_sparse(codec: Codec, terms: _Terms, out: torch.Tensor, divide_by: DivideBy) -> None:
    out.zero_()
    counts = torch.zeros_like(out) if divide_by == "contributors" else None
    for term, share in terms:
        if isinstance(term, EncodedUpdate):
            assert term.indices is not None
            indices, values = term.indices, term.values
        else:
            indices, values = codec.decode_sparse(term, len(out))
        # On a GPU, `index_add_` would flush subnormal numbers to zero.
        out.index_copy_(0, indices, out.index_select(0, indices).add_(values * share))
        if counts is not None:
            counts.index_add_(0, indices, torch.full_like(values, share))
    if counts is not None:
        out.div_(counts.clamp_(min=torch.finfo(torch.float32).tiny))
