"""Asynchronous copies between accelerator and host memory that do not block the thread launching kernels.

Copies are queued on the current stream and use PyTorch's cached pinned memory. A separate thread waits for them.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch

_HUGE_PAGE_BYTES = 1 << 22
"""From this size, NumPy asks the kernel for huge pages."""


def is_accelerator(device: torch.device) -> bool:
    """Return whether `device` has the type of `torch.accelerator`, and thus streams, events and pinned memory."""
    if device.type == "cpu":
        return False
    accelerator = torch.accelerator.current_accelerator()
    return accelerator is not None and accelerator.type == device.type


class HostCopy:
    """A handle to an asynchronous device-to-host copy. Create one with `HostCopy.of`."""

    def __init__(self, data: torch.Tensor, device: torch.device, ready: torch.Event | None = None) -> None:
        self._data, self._device, self._ready = data, device, ready

    @staticmethod
    def of(data: torch.Tensor) -> HostCopy:
        """Start copying `data` to host memory. A CPU tensor is not copied."""
        if data.device.type == "cpu":
            return HostCopy(data, data.device)
        if not is_accelerator(data.device):
            return HostCopy(data.cpu(), data.device)
        copy = host_empty(data.shape, data.dtype, data.device).copy_(data, non_blocking=True)
        ready = torch.Event(data.device)
        ready.record()
        return HostCopy(copy, data.device, ready)

    def wait(self) -> torch.Tensor:
        """Wait for the copy to finish and return the host tensor."""
        if self._ready is not None:
            self._ready.synchronize()
        return self._data

    def answer(self, data: torch.Tensor) -> torch.Tensor:
        """Prepare a CPU tensor for a non-blocking copy to the device that this `HostCopy` came from.

        Return `data` in pinned memory if that device supports non-blocking copies. Otherwise return `data` unchanged.
        """
        if not is_accelerator(self._device) or data.is_pinned():
            return data
        return host_empty(data.shape, data.dtype, self._device).copy_(data)


def to_device(data: torch.Tensor, device: torch.device) -> torch.Tensor:
    """Move `data` to `device`, with a non-blocking copy through pinned memory where supported."""
    if data.device.type != "cpu" or not is_accelerator(device):
        return data.to(device)
    if not data.is_pinned():
        data = host_empty(data.shape, data.dtype, device).copy_(data)
    return data.to(device, non_blocking=True)


def allocate_bytes(size: int) -> torch.Tensor:
    """Allocate an uninitialized uint8 host tensor. A large one uses huge pages, which saves most page faults."""
    if size >= _HUGE_PAGE_BYTES:
        return torch.from_numpy(np.empty(size, np.uint8))
    return torch.empty(size, dtype=torch.uint8)


def host_empty(shape: Sequence[int], dtype: torch.dtype, device: torch.device) -> torch.Tensor:
    """Allocate an uninitialized host tensor, pinned if `device` supports non-blocking copies."""
    return torch.empty(shape, dtype=dtype, pin_memory=is_accelerator(device))
