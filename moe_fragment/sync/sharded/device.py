"""Moves chunks of sync state between host memory and the device that computes on them.

The copy back blocks, so the host may then reuse the buffer. If the device is the CPU, nothing is copied.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cache, partial
from typing import Any

import torch

from moe_fragment.codecs import Codec
from moe_fragment.codecs.staging import allocate_bytes, to_device

_MIN_PINNED_BYTES = 1 << 25
"""Smaller allocations may share a memory page, and a page can be pinned only once."""


def compute_device(masters: Sequence[torch.Tensor], codec: Codec | None = None) -> torch.device:
    """Return the device of the master weights. If they are offloaded, a lossy `codec` still uses its accelerator."""
    device = next((master.device for master in masters), torch.device("cpu"))
    if device.type == "cpu" and codec is not None and not codec.lossless:
        return codec.accelerator
    return device


def pin(buffer: torch.Tensor, device: torch.device) -> torch.Tensor:
    """Pin a large host tensor in place for fast copies to a CUDA or ROCm `device`, and return the tensor."""
    # PyTorch's pinned allocator would round the size up to a power of two.
    if device.type == "cuda" and buffer.nbytes >= _MIN_PINNED_BYTES:
        cuda: Any = torch.cuda
        address = buffer.data_ptr()
        with cuda.device(device):  # A thread that has selected no device would open a context on GPU 0.
            cuda.check_error(cuda.cudart().cudaHostRegister(address, buffer.nbytes, 0))
        weakref.finalize(buffer.untyped_storage(), _unpin, address, device).atexit = False
    return buffer


def _unpin(address: int, device: torch.device) -> None:
    cuda: Any = torch.cuda
    with cuda.device(device):
        cuda.cudart().cudaHostUnregister(address)


class HostBuffers:
    """Named host buffers for the data that a sync moves.

    With `reuse`, each is allocated once, and pinned for copies to `device`. That suits a sync in every step, because
    filling new memory takes several times as long as a copy. Otherwise every request allocates.
    """

    def __init__(self, device: torch.device, *, reuse: bool) -> None:
        self._device = device
        self._reuse = reuse
        self._buffers: dict[str, torch.Tensor] = {}

    def get(self, name: str, size: int) -> torch.Tensor:
        """Return `size` uninitialized bytes, which are valid until the next request for `name`."""
        if not self._reuse:
            return allocate_bytes(size)
        if name not in self._buffers or len(self._buffers[name]) < size:
            self._buffers[name] = pin(allocate_bytes(size), self._device)
        return self._buffers[name][:size]

    def allocator(self, name: str) -> Callable[[int], torch.Tensor]:
        """Return `get` for one name."""
        return partial(self.get, name)


@contextmanager
def staged(tensor: torch.Tensor, device: torch.device, *, read: bool = True) -> Iterator[torch.Tensor]:
    """Provide `tensor` on `device` for modification, and write the result back.

    With `read=False`, the initial values are undefined, which saves a copy.
    """
    if tensor.device.type == device.type:
        yield tensor
        return
    copy = to_device(tensor, device) if read else torch.empty_like(tensor, device=device)
    yield copy
    tensor.copy_(copy)


@contextmanager
def background_stream(device: torch.device) -> Iterator[None]:
    """Run this thread's kernels on a separate stream, so that they do not queue behind those of training."""
    if device.type == "cpu":
        yield
        return
    with torch.accelerator.device_index(device.index), _stream(device):
        yield


@cache  # the allocator keeps a memory pool for each stream
def _stream(device: torch.device) -> torch.Stream:
    return torch.Stream(device)
