"""Avoids full-size temporary copies of ZeRO's flat gradient buffers, which would set a rank's peak memory."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import torch

from moe_fragment.settings.train import gradient_chunk


def join_gradients(parts: Sequence[torch.Tensor], dtype: torch.dtype) -> torch.Tensor:
    """Concatenate tensors into a 1-D tensor of `dtype`. The result is a view if they are adjacent in one buffer."""
    first = parts[0]
    storage, end = first.untyped_storage().data_ptr(), first.storage_offset()
    for part in parts:
        is_next = part.untyped_storage().data_ptr() == storage and part.storage_offset() == end
        if not (is_next and part.is_contiguous() and part.dtype == dtype):
            return torch.cat([tensor.reshape(-1).to(dtype) for tensor in parts])
        end += part.numel()
    return first.as_strided((end - first.storage_offset(),), (1,))


def chunk_gradient_casts(engine: Any) -> None:
    """Make a DeepSpeed engine convert its flat gradient buffers to other dtypes one chunk at a time.

    ZeRO converts a whole buffer to fp64 for its norm, at 8 bytes per element. The bf16 optimizer concatenates its
    unsharded buffers and converts them for the all-reduce, at 6 bytes per element.
    """
    zero, size = engine.optimizer, gradient_chunk(on_cpu=torch.device(engine.device).type == "cpu")
    if hasattr(zero, "get_grad_norm_direct"):
        zero.get_grad_norm_direct = partial(_norm_in_chunks, zero, size)
    elif hasattr(zero, "fp32_groups_gradient_flat_partition"):
        engine.allreduce_no_retain = partial(_all_reduce_in_chunks, engine, size)


def _norm_in_chunks(
    zero: Any, size: int, gradients: Sequence[torch.Tensor], params: Sequence[Any], norm_type: float = 2
) -> Any:
    if len(gradients) == 1:
        gradients = gradients[0].reshape(-1).split(size)
        params = [*params[:1]] * len(gradients)  # DeepSpeed pairs each gradient with a parameter
    return type(zero).get_grad_norm_direct(zero, gradients, params, norm_type)


def _all_reduce_in_chunks(engine: Any, size: int, bucket: Sequence[torch.Tensor], **options: Any) -> None:
    # Data-parallel ranks have equally long buffers, so they all run the same collectives.
    chunks = [chunk for gradient in bucket for chunk in gradient.split(size)]
    type(engine).allreduce_no_retain(engine, chunks, **options | {"numel_per_bucket": size - 1})
