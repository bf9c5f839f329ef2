"""Measures on a few experts how quantization separates an export from the trained model.

Quantizing weights that were never quantized adds noise, but keeps the update on average. Weights that started on the
grid of a format instead snap back to it.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass

import torch

from moe_fragment.codecs.scaled_weights import FP8_DTYPES, decode_scaled, unpack_scaled
from moe_fragment.codecs.weight_quantization import dequantize, quantize
from moe_fragment.export.frozen_experts import FrozenExperts
from moe_fragment.export.rounding import UpdateMeter, evenly_spaced
from moe_fragment.models.pretrained.weight_mapping import StoredWeights
from moe_fragment.schema import ConfigError
from moe_fragment.wire_formats.blocks import BlockFormat, ScaledFormat

_SAMPLE_PROJECTIONS = 4
_SAMPLE_EXPERTS = 2
_UNIT_CODES = {"e4m3": 0x38, "e5m2": 0x3C, "e2m1": 0x22, "int4": 0x99}
"""The byte whose elements have the value 1."""


@dataclass(frozen=True)
class ExpertSample:
    """One expert's matrix in the base model, at the start of training, and with its adapter merged."""

    name: str
    expert: int
    original: torch.Tensor
    initial: torch.Tensor
    trained: torch.Tensor


def sample_experts(experts: FrozenExperts, names: list[str]) -> Iterator[ExpertSample]:
    """Yield a few experts of the projections `names`, from both kinds of projection and from several layers."""
    for kind in sorted({name.rpartition(".")[2] for name in names}):
        alike = sorted(name for name in names if name.endswith(f".{kind}"))
        for name in (alike[index] for index in evenly_spaced(len(alike), _SAMPLE_PROJECTIONS)):
            for expert in evenly_spaced(experts.count(name), _SAMPLE_EXPERTS):
                yield ExpertSample(name, expert, *experts.read_history(name, expert))


def measure_requantization(
    meter: UpdateMeter, sample: ExpertSample, weights: StoredWeights, layout: BlockFormat | None
) -> None:
    """Record what the format of training, `layout`, and that of the base model would keep of the update."""
    update = sample.trained - sample.initial
    if layout is not None:
        rounded = dequantize(quantize(sample.trained, layout), layout, update.shape)
        meter.add(layout.name, update, rounded - sample.initial, update.numel())
    with suppress(ConfigError):  # Only the loader knows this format.
        if (published := weights.published_format(sample.name)) is not None:
            (payload,) = weights.read_payloads(sample.name, [sample.expert], published)
            scales = _element_scales(payload, published, update.shape)
            before = _round_elements(sample.initial / scales, published)
            after = _round_elements(sample.trained / scales, published)
            meter.add(published.name, update, ((after - before) * scales).nan_to_num(), update.numel())


def _element_scales(payload: torch.Tensor, layout: ScaledFormat, shape: torch.Size) -> torch.Tensor:
    """Return the published scale of every weight. A small update leaves the scales as they are."""
    matrix = unpack_scaled(payload, layout, shape)
    ones = matrix._replace(zero_points=None, codes=torch.full_like(matrix.codes, _UNIT_CODES[layout.element]))
    return decode_scaled(ones, layout, torch.empty(0))


def _round_elements(values: torch.Tensor, layout: ScaledFormat) -> torch.Tensor:
    if layout.element == "int4":
        return values.round()
    if layout.element in FP8_DTYPES:
        limit = torch.finfo(FP8_DTYPES[layout.element]).max
        return values.clamp(-limit, limit).to(FP8_DTYPES[layout.element]).float()
    spacing = torch.where(values.abs() < 2, 0.5, torch.where(values.abs() < 4, 1.0, 2.0))
    return ((values / spacing).round() * spacing).clamp(-6, 6)
