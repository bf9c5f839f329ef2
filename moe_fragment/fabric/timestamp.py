"""Points in time on the host or on an accelerator. Recording one never waits for the device."""

from __future__ import annotations

import time

import torch


class Timestamp:
    """A point in time: the host's current time or, on an accelerator, an event recorded on the current stream."""

    def __init__(self, device: torch.device | None = None) -> None:
        self._at_s = time.monotonic()
        self._event: torch.Event | None = None
        if device is not None and device.type != "cpu":
            self._event = torch.Event(device, enable_timing=True)
            self._event.record()

    @property
    def is_reached(self) -> bool:
        """Whether the device has finished all work queued before this timestamp."""
        return self._event is None or self._event.query()

    def seconds_to(self, later: Timestamp) -> float:
        """Return the seconds from this timestamp to `later`, waiting for the device to reach it."""
        if self._event is None or later._event is None:
            return later._at_s - self._at_s
        if not later.is_reached:
            later._event.synchronize()
        return self._event.elapsed_time(later._event) / 1e3
