"""Predicts the throughput and cost of complete training runs.

`plan --check` compares these predictions with expected values.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from pydantic import model_validator

from moe_fragment.planning.catalogue import Accelerator, accelerators, find_accelerator
from moe_fragment.planning.catalogue.models import Shape
from moe_fragment.planning.check.kinds import Inputs, Predictions
from moe_fragment.planning.cost_model import throughput
from moe_fragment.planning.cost_model.parameters import training_flops_per_token
from moe_fragment.schema import Count, FieldError, NonNegative, Positive, Share, Whole


class Throughput(Inputs):
    """Inputs for computing throughput and MFU from a measured step time.

    `plan --check` compares the results with expected values.
    """

    model: Shape
    gpu: str | None = None
    """The accelerator's catalogue name or alias, such as `h100`. Needed only for `mfu`."""
    gpus: Count
    seq: Count
    """Tokens per sequence."""
    batch: Count
    layout: str = ""
    """A free-form description of the parallelism. It does not affect predictions."""
    step_s: Positive

    def predictions(self) -> Predictions:
        tokens = throughput.tokens_per_s(self.batch, self.seq, self.step_s)

        def flops() -> float:
            return throughput.flops_per_gpu(training_flops_per_token(self.model, self.seq), tokens, self.gpus)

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
"""Alternative names of `TrainingCost` fields, because published reports name them differently."""


class TrainingCost(Inputs):
    """Inputs for predicting the GPU hours and price of a training run.

    If possible, the hours are computed directly, for example from `gpus` and `days` (see `GPU_HOUR_FORMULAS`).
    Otherwise they are estimated from `tokens`, the model size and the GPU speed. Give the size as `model` or
    `active_params`. Give the speed as `tflops_per_gpu`, or as `gpu` and `mfu`.
    """

    gpu_hours: Positive | None = None
    tokens: Positive | None = None
    gpu_hours_per_trillion_tokens: Positive | None = None
    gpus: Count | None = None
    days: Positive | None = None
    steps: Count | None = None
    step_s: Positive | None = None
    tokens_per_s: Positive | None = None
    model: Shape | None = None
    active_params: Positive | None = None
    """Active parameters per token, as an alternative to `model`."""
    seq: Whole = 0
    """Sequence length for attention FLOPs; 0 omits them. Requires `model`."""
    tflops_per_gpu: Positive | None = None
    """Model TFLOP/s that one accelerator reaches."""
    gpu: str | None = None
    """The accelerator's catalogue name or alias, used for `mfu` and the default price."""
    mfu: Share | None = None
    """Model FLOPs utilisation, relative to the data sheet's dense bf16 rate."""
    usd_per_gpu_hour: NonNegative | None = None
    """Price per GPU hour. Defaults to the lowest on-demand price of `gpu`."""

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
            raise FieldError("seq", "has no effect without model; remove it or set model")
        self._hours()
        return self

    def predictions(self) -> Predictions:
        return {
            "gpu_hours": self._hours,
            "usd": lambda: throughput.rent_usd(self._hours(), self._usd_per_hour()),
            "days": lambda: self._hours() / self._gpus() / 24,
        }

    def _hours(self) -> float:
        for fields, hours in GPU_HOUR_FORMULAS.items():
            values = [getattr(self, field) for field in fields]
            if None not in values:
                return hours(*values)
        if self.tokens is None:
            raise FieldError("tokens", "required unless gpu_hours, or both gpus and days, are given")
        if (self.model is None) == (self.active_params is None):
            raise FieldError("active_params", "set exactly one of active_params and model")
        if (self.tflops_per_gpu is None) == (self.mfu is None):
            raise FieldError("tflops_per_gpu", "set exactly one of tflops_per_gpu and mfu")
        per_token = 6 * (self.active_params or 0.0)
        if self.model is not None:
            per_token = training_flops_per_token(self.model, self.seq)
        speed = (self.tflops_per_gpu or 0.0) * 1e12
        if self.mfu is not None:
            speed = _accelerator(self.gpu).dense_flops("bf16") * self.mfu
        return throughput.gpu_hours(self.tokens, per_token, speed)

    def _usd_per_hour(self) -> float:
        if self.usd_per_gpu_hour is not None:
            return self.usd_per_gpu_hour
        if self.gpu is None:
            raise FieldError("usd_per_gpu_hour", "required when gpu is not given")
        return _price(self.gpu)

    def _gpus(self) -> int:
        if self.gpus is None:
            raise FieldError("gpus", "required to predict the duration in days")
        return self.gpus


GPU_HOUR_FORMULAS: Mapping[tuple[str, ...], Callable[..., float]] = {
    ("gpu_hours",): float,
    ("tokens", "gpu_hours_per_trillion_tokens"): lambda tokens, hours: tokens / 1e12 * hours,
    ("gpus", "days"): lambda gpus, days: gpus * days * 24,
    ("gpus", "steps", "step_s"): lambda gpus, steps, step_s: gpus * steps * step_s / 3600,
    ("gpus", "tokens", "tokens_per_s"): lambda gpus, tokens, rate: gpus * tokens / rate / 3600,
}
"""Formulas for GPU hours, keyed by the fields that they need. The first one with all its fields set is used."""


def _accelerator(name: str | None) -> Accelerator:
    if name is None:
        raise FieldError(
            "gpu",
            "required to calculate with MFU, which depends on the GPU's peak FLOP/s",
        )
    accelerator = _row(name)
    if "bf16" in accelerator.lacks:
        raise FieldError(
            "gpu", f"'{name}' has no bf16 arithmetic, so its mfu is undefined; use tflops_per_gpu"
        )
    return accelerator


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
