"""What was measured on a cluster or a link, with the date. The planner prefers it to its catalogues and models."""

from __future__ import annotations

import datetime
import math
from typing import Annotated, Literal

from pydantic import AfterValidator, Field, model_validator

from moe_fragment.schema import Count, FieldError, Positive
from moe_fragment.topology.quantities import Form, duration_as, rate_as, size_as

MeasuredDtype = Literal["bf16", "fp16", "fp32"]


def _check_day(text: str) -> str:
    try:
        if datetime.date.fromisoformat(text).isoformat() == text:
            return text
    except ValueError:
        pass
    raise ValueError(f"expected a day such as 2026-11-30, got {text!r}")


Day = Annotated[str, AfterValidator(_check_day)]
"""``2026-11-30``; what is measured ages, so it says when."""


class MeasuredCompute(Form):
    """What one rank of a cluster computed, alone or with all ranks of its machine busy as in training."""

    as_of: Day
    """When it was measured."""
    dtype: MeasuredDtype | None = None
    """Number format of the measurement; None if it holds for the one that is trained in."""
    matmul_tflops: Positive | None = None
    """TFLOP/s of one rank in large matrix products."""
    step_s_per_token: Positive | None = None
    """Compute seconds of one rank per token of its batch: forward, backward and optimizer, nothing waited for."""
    step_model: str | None = Field(default=None, min_length=1)
    """The model that ``step_s_per_token`` was measured with; None if it is the one to be planned."""
    step_recomputed: bool | None = None
    """Whether layers were recomputed in that step; None if as in the recipe that is planned for."""

    @model_validator(mode="after")
    def _check(self) -> MeasuredCompute:
        if self.matmul_tflops is None and self.step_s_per_token is None:
            raise FieldError("matmul_tflops", "expected it or step_s_per_token, got neither")
        for field in ("step_model", "step_recomputed"):
            if getattr(self, field) is not None and self.step_s_per_token is None:
                raise FieldError(field, "expected it only beside step_s_per_token")
        return self


class MeasuredRate(Form):
    """What crossed a link in one direction."""

    size_bytes: Annotated[Count, size_as("size")]
    """Size of one message."""
    streams: Count
    """Connections that sent at the same time."""
    bytes_per_s: Annotated[float, rate_as("rate")]
    """Rate of all streams together."""

    @model_validator(mode="after")
    def _check(self) -> MeasuredRate:
        if not 0 < self.bytes_per_s < math.inf:
            raise FieldError("rate", "expected a finite rate above zero")
        return self


class MeasuredLink(Form):
    """What was measured on one direction of a link."""

    as_of: Day
    """When it was measured."""
    bandwidth: tuple[MeasuredRate, ...] = ()
    """Rates by message size and number of streams."""
    rtt_s: Annotated[float | None, duration_as("rtt")] = None
    """Round trip."""
    jitter_s: Annotated[float | None, duration_as("jitter")] = None
    """How far delays stray from half the round trip."""
    message_s: Annotated[float | None, duration_as("message")] = None
    """Fixed seconds per message, on top of delay and serialisation."""

    @model_validator(mode="after")
    def _check(self) -> MeasuredLink:
        durations = {"rtt": self.rtt_s, "jitter": self.jitter_s, "message": self.message_s}
        for field, value in durations.items():
            if value is not None and not 0 <= value < math.inf:
                raise FieldError(field, "expected a finite duration of zero or more")
        if not self.bandwidth and all(value is None for value in durations.values()):
            raise FieldError("bandwidth", "expected one of bandwidth, rtt, jitter, message, got none")
        seen: set[tuple[int, int]] = set()
        for index, rate in enumerate(self.bandwidth):
            if (rate.size_bytes, rate.streams) in seen:
                raise FieldError(f"bandwidth[{index}]", "this size with these streams was given before")
            seen.add((rate.size_bytes, rate.streams))
        return self
