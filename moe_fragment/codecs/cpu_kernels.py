"""Optional fused loops for synchronizing long vectors on a CPU, where each PyTorch operator is a pass over memory.

Each process builds `cpu_kernels.c` on first use, with the compiler in `CC` or else `cc`. Without a compiler, and on
other devices, callers use PyTorch operators. Both give the same bits, except that fp64 norms are summed differently.
"""

from __future__ import annotations

import functools
import logging
import os
import platform
import shlex
import subprocess
import tempfile
import threading
from collections.abc import Sequence
from ctypes import CDLL, byref, c_double, c_float, c_int64, c_void_p
from pathlib import Path

import torch

log = logging.getLogger(__name__)

MIN_ELEMENTS = 1 << 18
"""Shorter vectors do not repay the compilation."""
_FLAGS = ("-std=c11", "-O3", "-march=native", "-ffp-contract=off", "-fopenmp-simd", "-shared", "-fPIC")
_BUILD_TIMEOUT_S = 30.0
_building = threading.Lock()


class CpuKernels:
    """Runs fused loops on contiguous fp32 CPU vectors of equal length. An output may be one of the inputs."""

    def __init__(self, library: CDLL) -> None:
        self._library = library

    def square_norm(self, values: torch.Tensor) -> float:
        """Return the squared L2 norm of `values`, accumulated in fp64."""
        self._library.square_norm(*_vectors(values), byref(square := c_double()))
        return square.value

    def absmax(self, values: torch.Tensor) -> float:
        """Return the largest magnitude in `values`, or NaN if they contain one."""
        self._library.absmax(*_vectors(values), byref(largest := c_float()))
        return largest.value

    def subtract(self, left: torch.Tensor, right: torch.Tensor, out: torch.Tensor) -> list[float]:
        """Write `left - right` to `out`, and return the squared L2 norms of [`out`, `left`]."""
        self._library.subtract(*_vectors(left, right, out), squares := (c_double * 2)())
        return list(squares)

    def split_error(self, values: torch.Tensor, decoded: torch.Tensor, out: torch.Tensor) -> list[float]:
        """Subtract `decoded` from `values` in place, and then copy `decoded` to `out`.

        Returns the squared L2 norms of [difference, difference + `decoded`, `decoded`].
        """
        self._library.split_error(*_vectors(values, decoded, out), squares := (c_double * 3)())
        return list(squares)

    def add_weighted(
        self, total: torch.Tensor | None, term: torch.Tensor, weight: float, out: torch.Tensor
    ) -> torch.Tensor:
        """Write `total + weight * term`, computed in fp64, to `out` and return it. A `total` of None means zero."""
        self._library.add_weighted(*_vectors(term, total, out), c_float(weight))
        return out

    def nesterov_step(
        self,
        weights: torch.Tensor,
        velocity: torch.Tensor,
        gradient: torch.Tensor,
        learning_rate: float,
        momentum: float,
    ) -> None:
        """Apply one step of SGD with Nesterov momentum to `weights` and `velocity` in place."""
        self._library.nesterov_step(
            *_vectors(weights, velocity, gradient), c_float(learning_rate), c_float(momentum)
        )

    def checksum(self, values: torch.Tensor, first: int) -> int:
        """Return the int64 sum of each value's bit pattern times its position, counted from `first + 1`."""
        self._library.checksum(*_vectors(values), c_int64(first), byref(total := c_int64()))
        return total.value

    def encode_fp4(self, values: torch.Tensor, factor: float, packed: torch.Tensor) -> None:
        """Write the 4-bit codes of `factor * values`, which must lie in [-1, 1], to the bytes of `packed`."""
        codes = _pointer(packed, (values.numel() + 1) // 2, torch.uint8)
        self._library.encode_fp4(*_vectors(values), codes, c_float(factor))

    def decode_fp4(self, packed: torch.Tensor, scale: float, out: torch.Tensor) -> None:
        """Decode the 4-bit codes in the bytes of `packed`, and write their products with `scale` to `out`."""
        codes = _pointer(packed, (out.numel() + 1) // 2, torch.uint8)
        self._library.decode_fp4(*_vectors(out), codes, c_float(scale))

    def sum_fp4(
        self,
        terms: Sequence[tuple[torch.Tensor, float, float]],
        own: int,
        values: torch.Tensor,
        out: torch.Tensor,
    ) -> list[float]:
        """Decode `terms`, each given as (packed 4-bit codes, scale, weight), and write their weighted sum to `out`.

        Term number `own` is the encoding of `values`, and is first subtracted from them in place. Returns the squared
        L2 norms of its [compression error, input, decoded values].
        """
        packed, scales, weights = zip(*terms, strict=True)
        count, size, squares = len(terms), (out.numel() + 1) // 2, (c_double * 3)()
        codes = (c_void_p * count)(*(_pointer(part, size, torch.uint8) for part in packed))
        factors = (c_float * count)(*scales), (c_float * count)(*weights)
        self._library.sum_fp4(*_vectors(out, values), count, codes, *factors, own, squares)
        return list(squares)


def kernels_for(*vectors: torch.Tensor) -> CpuKernels | None:
    """Return the fused loops if they can process these equally long `vectors` and their chunks, and otherwise None."""
    size = vectors[0].numel()
    kernels = kernels_on(vectors[0].device, size)
    return kernels if kernels and all(_fits(vector, size, torch.float32) for vector in vectors) else None


def kernels_on(device: torch.device, size: int) -> CpuKernels | None:
    """Return the fused loops if they are available for a vector of `size` elements on `device`, and otherwise None."""
    if device.type != "cpu" or size < MIN_ELEMENTS:
        return None
    with _building:
        return _build(os.environ.get("CC") or "cc")


@functools.cache
def _build(compiler: str) -> CpuKernels | None:
    # The library is not cached on disk, because hosts that share a home directory may have different CPUs.
    try:
        with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory:
            source, library = Path(__file__).with_suffix(".c"), f"{directory}/cpu_kernels.so"
            command = [*shlex.split(compiler), *_FLAGS, str(source), "-o", library]
            if platform.machine() == "x86_64":
                command.append("-mprefer-vector-width=512")
            subprocess.run(command, check=True, capture_output=True, timeout=_BUILD_TIMEOUT_S)
            return CpuKernels(CDLL(library))
    except (OSError, ValueError, subprocess.SubprocessError) as error:
        log.info(
            "could not build the fused CPU loops, so syncs are slower; set CC to a C compiler: %s", error
        )
        return None


def _fits(vector: torch.Tensor, size: int, dtype: torch.dtype) -> bool:
    plain = type(vector) is torch.Tensor and vector.is_cpu  # a subclass may have no memory of its own
    return plain and vector.dtype == dtype and vector.shape == (size,) and vector.is_contiguous()


def _pointer(vector: torch.Tensor, size: int, dtype: torch.dtype = torch.float32) -> c_void_p:
    if not _fits(vector, size, dtype):
        raise ValueError(
            f"expected a contiguous {dtype} CPU tensor of shape [{size}], "
            f"got {vector.dtype} of shape {list(vector.shape)} on {vector.device}"
        )
    return c_void_p(vector.data_ptr())


def _vectors(first: torch.Tensor, *others: torch.Tensor | None) -> list[object]:
    """Return the C arguments for equally long fp32 vectors: their length, and then their addresses."""
    size = first.numel()
    return [
        c_int64(size),
        *(None if vector is None else _pointer(vector, size) for vector in (first, *others)),
    ]
