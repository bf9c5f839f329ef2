"""Measures the CPU time that a process spends in matmuls and in fused attention.

The profiler measures wall time, which includes other processes' turns on a shared core, and a dispatch mode turns
compiled regions off. This clock wraps the operators' CPU kernels instead, which compiled code also calls.
"""

from __future__ import annotations

import time
import warnings
from collections import Counter
from functools import partial
from typing import Any

import torch

MATMUL = "matmul"
ATTENTION = "attention"
KINDS = {
    **dict.fromkeys(
        ("mm", "bmm", "addmm", "addmm_", "baddbmm", "baddbmm_", "_grouped_mm", "_int_mm"), MATMUL
    ),
    "_scaled_dot_product_flash_attention_for_cpu": ATTENTION,
    "_scaled_dot_product_flash_attention_for_cpu_backward": ATTENTION,
}
"""The kind of each ATen operator that is a matmul or fused attention."""


class OperatorClock:
    """Adds the CPU seconds of each kind of operator to `seconds`, until `close` is called."""

    def __init__(self) -> None:
        self.seconds: Counter[str] = Counter()
        self._is_running = False
        self._library = torch.library.Library("aten", "IMPL")
        for name, kind in KINDS.items():
            packet = getattr(torch.ops.aten, name)
            for overload in {"default", "out"}.intersection(packet.overloads()):
                operator = getattr(packet, overload)
                timed = partial(self._time, kind, torch.library.get_kernel(operator, "CPU"))
                with warnings.catch_warnings(action="ignore"):  # torch warns when a kernel is replaced.
                    self._library.impl(operator, timed, "CPU", with_keyset=True)

    def close(self) -> None:
        """Restore the original kernels."""
        self._library._destroy()

    def _time(self, kind: str, kernel: Any, *args: Any, **kwargs: Any) -> Any:
        if self._is_running:  # A grouped matmul calls `mm` for each expert.
            return kernel.call_boxed(*args, **kwargs)
        self._is_running = True
        started_s = time.thread_time()
        try:
            return kernel.call_boxed(*args, **kwargs)
        finally:
            self.seconds[kind] += time.thread_time() - started_s
            self._is_running = False
