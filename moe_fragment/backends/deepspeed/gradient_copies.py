"""Processes ZeRO's gradients in chunks of bounded size.

A temporary copy of a whole flat buffer would set a rank's peak memory, and a kernel per parameter slows LoRA down.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any

import torch

from moe_fragment.settings.train import gradient_chunk
from moe_fragment.sync.batched_copies import batched_by_size, concatenate

_BATCH_BYTES = 1 << 24
"""The most bytes of gradients that are concatenated to accumulate them with one kernel."""


def join_gradients(parts: Sequence[torch.Tensor], dtype: torch.dtype) -> torch.Tensor:
    """Concatenate tensors into a 1-D tensor of `dtype`. The result is a view if they are adjacent in one buffer."""
    first = parts[0]
    storage, end = first.untyped_storage().data_ptr(), first.storage_offset()
    for part in parts:
        is_next = part.untyped_storage().data_ptr() == storage and part.storage_offset() == end
        if not (is_next and part.is_contiguous() and part.dtype == dtype):
            return _concatenate_as(parts, dtype)
        end += part.numel()
    return first.as_strided((end - first.storage_offset(),), (1,))


def _concatenate_as(parts: Sequence[torch.Tensor], dtype: torch.dtype) -> torch.Tensor:
    joined = parts[0].new_empty(sum(part.numel() for part in parts), dtype=dtype)
    for target, values in _aligned_batches(joined, parts):
        target.copy_(values)
    return joined


def _aligned_batches(
    flat: torch.Tensor, parts: Sequence[torch.Tensor]
) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
    """Yield consecutive ranges of `flat`, each with the same range of the concatenation of `parts`."""
    start = 0
    for batch in batched_by_size(parts, 0 if flat.is_cpu else _BATCH_BYTES):
        values = concatenate([part.reshape(-1) for part in batch], flat.device)
        yield flat[start : start + len(values)], values
        start += len(values)


def chunk_gradient_casts(engine: Any) -> None:
    """Make a DeepSpeed engine convert its flat gradient buffers to other dtypes one chunk at a time.

    ZeRO converts a whole buffer to fp64 for its norm, at 8 bytes per element. The bf16 optimizer concatenates its
    unsharded buffers and converts them for the all-reduce, at 6 bytes per element. It also accumulates and measures
    each parameter's gradient separately.
    """
    zero, size = engine.optimizer, gradient_chunk(on_cpu=torch.device(engine.device).type == "cpu")
    if hasattr(zero, "get_grad_norm_direct"):
        zero.get_grad_norm_direct = partial(_norm_in_chunks, zero, size)
    elif hasattr(zero, "fp32_groups_gradient_flat_partition"):
        engine.allreduce_no_retain = partial(_all_reduce_in_chunks, engine, size)
        zero.get_grads_for_norm = partial(_chunks_for_norm, zero, size)
        zero.update_hp_grads = partial(_accumulate_in_batches, zero)


def skip_single_rank_reduction(engine: Any) -> None:
    """Keep fp32 ZeRO-1 from copying each gradient through its all-reduce bucket if there is only one rank."""
    zero = engine.optimizer
    if (
        engine.world_size > 1
        or engine.zero_optimization_stage() != 1
        or not hasattr(zero, "reduce_gradients")
    ):
        return
    dtypes = {zero.dtype, zero.gradient_accumulation_dtype, *zero.ipg_buckets}
    if dtypes == {torch.float32} and not (
        zero.cpu_offload or zero.overlap_comm or engine.pipeline_parallelism
    ):
        zero.reduce_gradients = partial(_flatten_gradients, zero)


def _flatten_gradients(zero: Any, pipeline_parallel: bool = False) -> None:
    zero.overlapping_partition_gradients_reduce_epilogue()  # moves each `.grad` to `averaged_gradients`
    for index, parts in zero.averaged_gradients.items():
        sizes = [part.numel() for part in parts]
        zero.averaged_gradients[index] = list(join_gradients(parts, torch.float32).split(sizes))
        zero.all_grad_tensors[index] = None  # ZeRO would keep the separate gradients until its step


def _chunks_for_norm(zero: Any, size: int, for_clipping: bool = False) -> Any:
    # Pipeline stages must count a tied weight only once.
    if for_clipping or zero.mpu is not None:
        return type(zero).get_grads_for_norm(zero, for_clipping)
    return [chunk for flat in zero.fp32_groups_gradients_flat for chunk in flat.split(size)], {}


@torch.no_grad()
def _accumulate_in_batches(zero: Any, clear_lp_grads: bool = False) -> None:
    """Add the bf16 gradients of one micro-batch to the bf16 optimizer's fp32 buffers."""
    is_incomplete = any(parameter.grad is None for group in zero.bf16_groups for parameter in group)
    if is_incomplete or clear_lp_grads or zero.immediate_grad_update:
        type(zero).update_hp_grads(zero, clear_lp_grads)
        return
    for index, group in enumerate(zero.bf16_groups):
        gradients = [parameter.grad for parameter in group]
        for total, values in _aligned_batches(zero.fp32_groups_gradients_flat[index], gradients):
            total.add_(values)
        zero.fp32_groups_has_gradients[index] = [True] * len(group)
        for parameter, total in zip(group, zero.fp32_groups_gradients[index], strict=True):
            parameter._hp_grad = total


def _norm_in_chunks(
    zero: Any, size: int, gradients: Sequence[torch.Tensor], params: Sequence[Any], **options: Any
) -> Any:
    if len(gradients) == 1:
        gradients = gradients[0].reshape(-1).split(size)
        params = [*params[:1]] * len(gradients)  # DeepSpeed pairs each gradient with a parameter
    return type(zero).get_grad_norm_direct(zero, gradients, params, **options)


def _all_reduce_in_chunks(engine: Any, size: int, bucket: Sequence[torch.Tensor], **options: Any) -> None:
    # Data-parallel ranks have equally long buffers, so they all run the same collectives.
    chunks = [chunk for gradient in bucket for chunk in gradient.split(size)]
    type(engine).allreduce_no_retain(engine, chunks, **options | {"numel_per_bucket": size - 1})
