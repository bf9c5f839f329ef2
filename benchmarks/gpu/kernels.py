"""Summarizes the profile of a step: how long the GPU was busy, and with which kernels."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from functools import cache
from typing import Any, NamedTuple

_KINDS = {
    # Inductor names a kernel after the operators around it, which may include a matmul or attention.
    "compiled elementwise, reduction": r"^triton_(poi|red|per|for|spl)",
    "grouped matmul": r"GroupProblemShape|grouped|group_gemm|_proj_kernel|_moe_bwd",
    "attention": r"flash|fmha|sdpa|attention",
    "fp64 matmul": r"gemm_f64|dgemm|d884gemm|d1688gemm",
    "matmul": r"nvjet|gemm|gemv|cutlass|cublas|^aten::(matmul|linear|\w*mm_?)$",
    "copy to or from the host": r"Memcpy (HtoD|DtoH)",
    "collective": r"nccl",
    "sort, top-k": r"(?i)sort|topk|histogram",
    "gather, scatter": r"(?i)index|gather|scatter|embedding",
    "eager reduction": r"(?i)reduce_kernel|softmax|norm",
    "eager elementwise, copy": r"elementwise|multi_tensor_apply|CatArray|Memcpy|Memset",
}
"""A pattern for the names of each kind of kernel. The first match counts."""
_LISTED_NAMES = 40


class Kernel(NamedTuple):
    """One kernel or copy on the GPU."""

    start_ns: int
    end_ns: int
    name: str


class Profile(NamedTuple):
    """One step of one rank."""

    kernels: list[Kernel]
    inner_ns: tuple[int, int] | None
    """When its second and its last micro-batch began, if there is one between them."""


@cache
def kind_of(name: str) -> str:
    """Classify a kernel by its name."""
    return next((kind for kind, pattern in _KINDS.items() if re.search(pattern, name)), "other")


def busy_s(kernels: Iterable[Kernel]) -> float:
    """Return the time during which at least one of the kernels ran."""
    total_ns = 0
    end_ns = 0
    for kernel in sorted(kernels):
        total_ns += max(0, kernel.end_ns - max(kernel.start_ns, end_ns))
        end_ns = max(end_ns, kernel.end_ns)
    return total_ns / 1e9


def summarize_profiles(ranks: Sequence[Profile], micro_batches: int) -> dict[str, Any]:
    """Return the busy time of a step with `micro_batches` micro-batches, and its kernels by kind and by name.

    The ranks share one GPU. The figures per micro-batch are None if the profile shows no inner micro-batch.
    """
    kernels = [kernel for rank in ranks for kernel in rank.kernels]
    inner_ns = ranks[0].inner_ns

    def per_micro_batch(
        group: Sequence[Kernel], measure: Callable[[Sequence[Kernel]], float]
    ) -> float | None:
        if inner_ns is None:
            return None
        begin_ns, end_ns = inner_ns
        return measure([each for each in group if begin_ns <= each.start_ns < end_ns]) / (micro_batches - 2)

    def grouped(key: Callable[[str], str]) -> list[dict[str, Any]]:
        groups = defaultdict(list)
        for kernel in kernels:
            groups[key(kernel.name)].append(kernel)
        rows = []
        for name, group in sorted(groups.items(), key=lambda item: -_total_ms(item[1])):
            total_ms = _total_ms(group)
            micro_batch_ms = per_micro_batch(group, _total_ms)
            rows.append(
                {
                    "name": name,
                    "launches": len(group),
                    "total_ms": total_ms,
                    "micro_batch_ms": micro_batch_ms,
                    "step_ms": None if micro_batch_ms is None else total_ms - micro_batches * micro_batch_ms,
                }
            )
        return rows

    return {
        "busy_s": busy_s(kernels),
        "micro_batch_busy_s": per_micro_batch(kernels, busy_s),
        "by_kind": grouped(kind_of),
        "by_name": [row | {"kind": kind_of(row["name"])} for row in grouped(str)[:_LISTED_NAMES]],
    }


def _total_ms(kernels: Iterable[Kernel]) -> float:
    return sum(kernel.end_ns - kernel.start_ns for kernel in kernels) / 1e6
