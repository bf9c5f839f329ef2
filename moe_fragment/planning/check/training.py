"""The kinds of case about whole training runs: throughput, and what a run costs."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from pydantic import model_validator

from moe_fragment.planning.catalogue import Accelerator, accelerators, find_accelerator
from moe_fragment.planning.catalogue.models import Shape
from moe_fragment.planning.check.kinds import Inputs, Predictions
from moe_fragment.planning.cost_model import throughput as pace
from moe_fragment.planning.cost_model.parameters import training_flops_per_token
from moe_fragment.schema import Count, FieldError, NonNegative, Positive, Share, Whole


class Throughput(Inputs):
    """A measured step: what it says about the accelerators."""

    model: Shape
    gpu: str | None = None
    """The accelerator, as the catalogue or people call it, such as ``h100``; only ``mfu`` needs it."""
    gpus: Count
    seq: Count
    """Tokens per sequence."""
    batch: Count
    """Sequences per step, over all accelerators."""
    layout: str = ""
    """How the model was split, for the reader: it shows in ``step_s``."""
    step_s: Positive

    def predictions(self) -> Predictions:
        tokens = pace.tokens_per_s(self.batch, self.seq, self.step_s)

        def flops() -> float:
            return pace.flops_per_gpu(training_flops_per_token(self.model, self.seq), tokens, self.gpus)

        return {
            "tflops_per_gpu": lambda: flops() / 1e12,
            "mfu": lambda: flops() / _accelerator(self.gpu).dense_flops("bf16"),
            "tokens_per_s": lambda: tokens,
            "tokens_per_s_per_gpu": lambda: tokens / self.gpus,
        }


FIELD_ALIASES = {
    "active_params": ("params", "params_active"),
    "gpu_hours_per_trillion_tokens": ("gpu_hours_per_trillion", "gpu_hours_per_T_tokens"),
    "seq": ("sequence_length",),
    "usd_per_gpu_hour": ("usd_per_gpu_h", "usd_per_hour", "price_usd_per_gpu_hour"),
}
"""What else fields of a training's cost are called, as reports differ more here than elsewhere."""


class TrainingCost(Inputs):
    """A training run: accelerator hours from what is known of it, and what they cost.

    Hours are what `WAYS` says, or follow from ``tokens``, the model (``model`` or ``active_params``) and its speed
    (``tflops_per_gpu``, or ``gpu`` and ``mfu``).
    """

    gpu_hours: Positive | None = None
    tokens: Positive | None = None
    gpu_hours_per_trillion_tokens: Positive | None = None
    gpus: Count | None = None
    """How many accelerators."""
    days: Positive | None = None
    """Days from the beginning to the end."""
    steps: Count | None = None
    step_s: Positive | None = None
    tokens_per_s: Positive | None = None
    """Tokens per second of all accelerators."""
    model: Shape | None = None
    active_params: Positive | None = None
    """Parameters at work per token, instead of ``model``."""
    seq: Whole = 0
    """Tokens per sequence, for attention; 0 leaves it out. Only with ``model``."""
    tflops_per_gpu: Positive | None = None
    """Model TFLOP/s that one accelerator reaches."""
    gpu: str | None = None
    """The accelerator as in `Throughput`, for ``mfu`` and for the price when none is given."""
    mfu: Share | None = None
    """Share of the data sheet's dense bf16 rate that is reached."""
    usd_per_gpu_hour: NonNegative | None = None
    """Default the lowest on-demand price of ``gpu``."""

    @model_validator(mode="before")
    @classmethod
    def _respell(cls, data: Any) -> Any:
        if not isinstance(data, Mapping):
            return data
        names = {other: name for name, others in FIELD_ALIASES.items() for other in others}
        return {names.get(key, key) if names.get(key) not in data else key: data[key] for key in data}

    @model_validator(mode="after")
    def _check(self) -> TrainingCost:
        if self.seq and self.model is None:
            raise FieldError("seq", "expected nothing without model")
        self._hours()
        return self

    def predictions(self) -> Predictions:
        return {
            "gpu_hours": self._hours,
            "usd": lambda: pace.rent_usd(self._hours(), self._usd_per_hour()),
            "days": lambda: self._hours() / self._gpus() / 24,
        }

    def _hours(self) -> float:
        for fields, hours in GPU_HOUR_FORMULAS.items():
            values = [getattr(self, field) for field in fields]
            if None not in values:
                return hours(*values)
        if self.tokens is None:
            raise FieldError("tokens", "required when gpu_hours is not given, nor gpus with days")
        if (self.model is None) == (self.active_params is None):
            raise FieldError("active_params", "expected it or model, and not both")
        if (self.tflops_per_gpu is None) == (self.mfu is None):
            raise FieldError("tflops_per_gpu", "expected it or mfu, and not both")
        per_token = 6 * (self.active_params or 0.0)
        if self.model is not None:
            per_token = training_flops_per_token(self.model, self.seq)
        speed = (self.tflops_per_gpu or 0.0) * 1e12
        if self.mfu is not None:
            speed = _accelerator(self.gpu).dense_flops("bf16") * self.mfu
        return pace.gpu_hours(self.tokens, per_token, speed)

    def _usd_per_hour(self) -> float:
        if self.usd_per_gpu_hour is not None:
            return self.usd_per_gpu_hour
        if self.gpu is None:
            raise FieldError("usd_per_gpu_hour", "required when gpu is not given")
        return _price(self.gpu)

    def _gpus(self) -> int:
        if self.gpus is None:
            raise FieldError("gpus", "required for the time from beginning to end")
        return self.gpus


GPU_HOUR_FORMULAS: Mapping[tuple[str, ...], Callable[..., float]] = {
    ("gpu_hours",): float,
    ("tokens", "gpu_hours_per_trillion_tokens"): lambda tokens, hours: tokens / 1e12 * hours,
    ("gpus", "days"): lambda gpus, days: gpus * days * 24,
    ("gpus", "steps", "step_s"): lambda gpus, steps, step_s: gpus * steps * step_s / 3600,
    ("gpus", "tokens", "tokens_per_s"): lambda gpus, tokens, rate: gpus * tokens / rate / 3600,
}
"""Accelerator hours from fields that are all given, the most direct first; what else is given is context."""


def _accelerator(name: str | None) -> Accelerator:
    if name is None:
        raise FieldError("gpu", "required for a share of its peak (mfu)")
    found = _row(name)
    if "bf16" in found.lacks:
        raise FieldError(
            "gpu", f"'{name}' has no bf16 arithmetic, so a share of its bf16 rate (mfu) means nothing"
        )
    return found


def _price(name: str) -> float:
    price = _row(name).usd_per_hour
    if price is None:
        raise FieldError("usd_per_gpu_hour", f"required, because the catalogue has no price for '{name}'")
    return price[0]


def _row(name: str) -> Accelerator:
    known = accelerators()
    try:
        return known[find_accelerator(known, name)]
    except ValueError as error:
        raise FieldError("gpu", str(error)) from None
