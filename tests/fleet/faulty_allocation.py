"""Makes the backward pass of cluster bob fail in a library's allocation, until it has a fallback. Preload this module.

The environment variable `ALLOCATION_FAULT` is `nccl` or `cudnn`.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from moe_fragment.launch.memory_fallback import FALLBACK_FILE

_ERRORS = {
    "nccl": dist.DistBackendError(
        "NCCL error in: NCCLUtils.cpp:94, unhandled cuda error (run with NCCL_DEBUG=INFO for details)\n"
        "ncclUnhandledCudaError: Call to CUDA function failed.\nLast error:\nFailed to CUDA calloc async 608 bytes"
    ),
    "cudnn": RuntimeError("cuDNN error: CUDNN_STATUS_INTERNAL_ERROR_DEVICE_ALLOCATION_FAILED"),
}
_backward = torch.Tensor.backward


def _faulty_backward(*arguments: Any, **options: Any) -> None:
    if "bob" in sys.argv and not Path("run/bob", FALLBACK_FILE).exists():
        raise _ERRORS[os.environ["ALLOCATION_FAULT"]]
    _backward(*arguments, **options)


torch.Tensor.backward = _faulty_backward
