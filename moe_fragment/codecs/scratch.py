"""Reusable scratch buffers, so that codecs do not allocate on every call."""

from __future__ import annotations

import threading
from typing import Any

import torch


class Scratch(threading.local):
    """A thread-local cache of buffers, keyed by name, dtype and device. Each buffer grows to its largest request."""

    def __init__(self) -> None:
        self._buffers: dict[tuple[str, torch.dtype, torch.device], torch.Tensor] = {}

    def get(self, name: str, size: int, dtype: torch.dtype, device: torch.device) -> torch.Tensor:
        """Return an uninitialized contiguous tensor [size]. Calls with the same name reuse its memory."""
        key = (name, dtype, device)
        buffer = self._buffers.get(key)
        if buffer is None or buffer.numel() < size:
            buffer = self._buffers[key] = torch.empty(size, dtype=dtype, device=device)
        return buffer if buffer.numel() == size else buffer[:size]

    def release(self, device: torch.device) -> None:
        """Free this thread's buffers on `device`."""
        self._buffers = {key: buffer for key, buffer in self._buffers.items() if key[2] != device}

    def __reduce__(self) -> tuple[Any, ...]:
        return Scratch, ()  # a copy starts empty
