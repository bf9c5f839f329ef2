"""Benchmark results for clusters and links, each with the date of measurement.

If a measurement is available, the planner uses it instead of hardware specifications or estimates.
"""

from __future__ import annotations

import datetime
import math
from typing import Annotated, Literal

from pydantic import AfterValidator, Field, model_validator

from moe_fragment.schema import Count, FieldError, Positive
from moe_fragment.topology.quantities import UnitSection, duration_as, rate_as, size_as

MeasuredDtype = Literal["bf16", "fp16", "fp32"]


def _check_day(text: str) -> str:
    try:
        if datetime.date.fromisoformat(text).isoformat() == text:
            return text
    except ValueError:
        pass
    raise ValueError(f"expected a date such as 2026-11-30, got {text!r}")


Day = Annotated[str, AfterValidator(_check_day)]
"""An ISO date such as ``2026-11-30``, which shows how old a measurement is."""


class MeasuredCompute(UnitSection):
    """The measured compute speed of one rank, either alone or with all ranks of its machine busy."""

    as_of: Day
    """Date of the measurement."""
    dtype: MeasuredDtype | None = None
    """Data type of the measurement; None means the training data type."""
    matmul_tflops: Positive | None = None
    """TFLOP/s of one rank in large matrix multiplications."""
    step_s_per_token: Positive | None = None
    """Compute seconds per token on one rank for forward, backward and optimizer, excluding communication waits."""
    step_model: str | None = Field(default=None, min_length=1)
    """The model that ``step_s_per_token`` was measured with; None means the model being planned."""
    step_recomputed: bool | Literal["selective"] | Annotated[float, Field(gt=0, lt=1)] | None = None
    """``model.activation_checkpointing`` of the measured step; None means the same as in the recipe being planned."""

    @model_validator(mode="after")
    def _check(self) -> MeasuredCompute:
        if self.matmul_tflops is None and self.step_s_per_token is None:
            raise FieldError("matmul_tflops", "expected matmul_tflops or step_s_per_token, got neither")
        for field in ("step_model", "step_recomputed"):
            if getattr(self, field) is not None and self.step_s_per_token is None:
                raise FieldError(field, "requires step_s_per_token; set that, or remove this field")
        return self


class MeasuredRate(UnitSection):
    """The measured one-directional throughput of a link for one message size and number of streams."""

    size_bytes: Annotated[Count, size_as("size")]
    """Size of one message."""
    streams: Count
    """Number of parallel TCP connections."""
    bytes_per_s: Annotated[float, rate_as("rate")]
    """Combined throughput of all streams."""

    @model_validator(mode="after")
    def _check(self) -> MeasuredRate:
        if not 0 < self.bytes_per_s < math.inf:
            raise FieldError("rate", f"expected a finite rate above zero, got {self.bytes_per_s:g} B/s")
        return self


class MeasuredLink(UnitSection):
    """The measured bandwidth and latency of one direction of a link."""

    as_of: Day
    """Date of the measurement."""
    bandwidth: tuple[MeasuredRate, ...] = ()
    """Throughput by message size and number of streams."""
    rtt_s: Annotated[float | None, duration_as("rtt")] = None
    """Measured round-trip time."""
    jitter_s: Annotated[float | None, duration_as("jitter")] = None
    """Variation of the one-way latency around half the round-trip time."""
    message_s: Annotated[float | None, duration_as("message")] = None
    """Fixed overhead per message, in addition to latency and transmission time."""

    @model_validator(mode="after")
    def _check(self) -> MeasuredLink:
        durations = {"rtt": self.rtt_s, "jitter": self.jitter_s, "message": self.message_s}
        for field, value in durations.items():
            if value is not None and not 0 <= value < math.inf:
                raise FieldError(field, f"expected a finite duration of zero or more, got {value:g} s")
        if not self.bandwidth and all(value is None for value in durations.values()):
            raise FieldError(
                "bandwidth",
                "no measurement is given; set `bandwidth`, `rtt`, `jitter` or `message` (overhead per message)",
            )
        seen: set[tuple[int, int]] = set()
        for index, rate in enumerate(self.bandwidth):
            if (rate.size_bytes, rate.streams) in seen:
                raise FieldError(
                    f"bandwidth[{index}]", "an earlier measurement has the same message size and stream count"
                )
            seen.add((rate.size_bytes, rate.streams))
        return self
