"""Tells the user how an export differs from the trained model, and what keeps the update, unless the loss is small."""

from __future__ import annotations

import math
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import torch

from moe_fragment.checkpoint.format import Manifest
from moe_fragment.export.finetuned import FineTunedModel
from moe_fragment.export.requantization import measure_requantization, sample_experts
from moe_fragment.export.result import Exported, Fidelity
from moe_fragment.export.rounding import HALF_DTYPES, WRITTEN, Rounder, UpdateMeter, dtype_name, evenly_spaced
from moe_fragment.prose import join_names
from moe_fragment.schema import ConfigError, load_yaml
from moe_fragment.settings.deepspeed import is_bf16
from moe_fragment.settings.fleet import FleetConfig
from moe_fragment.settings.replica_formats import BLOCK_FORMATS

_NEGLIGIBLE_LOSS = 0.02
_SAMPLE_ADAPTERS = 32
_SAMPLE_ROWS = 64


def create_rounder(manifest: Manifest, cluster_directory: Path) -> Rounder:
    """Return the rounder for the merged model of a checkpoint."""
    if manifest.peft or (manifest.base is not None and manifest.base.lora is not None):
        return Rounder(None)
    if manifest.compute_dtype:
        return Rounder(getattr(torch, manifest.compute_dtype, None))
    with suppress(ConfigError, KeyError):  # Older checkpoints do not record the dtype.
        recipe = load_yaml(cluster_directory / "recipe.yaml")
        config = FleetConfig.from_dict(
            {key: recipe[key] for key in ("name", "topology", "deepspeed") if key in recipe}
        )
        if "model" in recipe and is_bf16(config.deepspeed_config(manifest.cluster)):
            return Rounder(torch.bfloat16)
    return Rounder(None)


def report_merged(
    exported: Exported, rounder: Rounder, dtype: torch.dtype, model: FineTunedModel | None
) -> Exported:
    """Add the measurements of `rounder` to a model that was written in `dtype`, with those of `model`'s experts."""
    casts = rounder.meter.results()
    kept = casts.pop(WRITTEN, None)
    requantized = {} if model is None else _measure_requantization(model)
    name = dtype_name(dtype)
    notes = []
    warnings = []
    lossy_casts = []
    if rounder.is_stochastic and kept is None:
        notes.append(
            f"rounded stochastically to {name}, which keeps small updates on average; without the base model, the "
            "result was not measured"
        )
    elif rounder.is_stochastic and _is_lossy(casts.get(name)):
        notes.append(
            f"rounded stochastically to {name}, which keeps {kept:.0%} of the update; rounding to nearest would keep "
            f"{casts[name]:.0%}"
        )
    if _is_lossy(kept):
        warnings.append(f"the rounded weights hold {kept:.0%} of the update; --dtype fp32 holds it exactly")
    if dtype not in HALF_DTYPES and rounder.compute_dtype is not None:
        computed = dtype_name(rounder.compute_dtype)
        if _is_lossy(casts.get(computed)):
            warnings.append(
                f"these are the fp32 master weights, but the run computed in {computed}, which held only "
                f"{casts[computed]:.0%} of their update; for the model that was evaluated, load them in {computed}"
            )
    elif dtype not in HALF_DTYPES and (lossy_casts := [key for key in casts if _is_lossy(casts[key])]):
        losses = join_names(f"{casts[key]:.0%} in {key}" for key in lossy_casts)
        warnings.append(
            f"a cast changes the update, leaving {losses}. Servers cast fp32 weights by default, so load them in "
            "float32, or export with --dtype bf16, whose stochastic rounding keeps the update"
        )
    notes += [
        f"quantizing the experts to {key} again would keep {max(0.0, value):.0%} of their update; leave them "
        "unquantized, or serve the adapter"
        for key, value in requantized.items()
        if value < 1 - _NEGLIGIBLE_LOSS
    ]
    fidelity = Fidelity(kept, rounder.is_stochastic, casts | requantized, lossy_casts, notes=notes)
    return replace(exported, fidelity=fidelity, warnings=[*exported.warnings, *warnings])


def report_adapter(exported: Exported, model: FineTunedModel, dtype: torch.dtype) -> Exported:
    """Measure an adapter that was written in `dtype`, and what becomes of it on the base model."""
    kept = _measure_factors(model, dtype)
    notes = []
    warnings = []
    if _is_lossy(kept):
        warnings.append(f"the rounded adapter holds {kept:.0%} of the update; --dtype fp32 holds it exactly")
    casts: dict[str, float] = {}
    expert_error = None
    is_rounded = model.expert_quantization in BLOCK_FORMATS
    if model.has_weights and (model.adapted_experts or is_rounded):
        casts, expert_error = _measure_experts(model)
    elif model.adapted_experts:
        notes.append(
            "the base model is not downloaded, so it was not measured how much of the experts' update peft loses on "
            "a 16-bit base; in float32, it loses none"
        )
    loaded = dtype_name(model.base.dtype) if casts else ""
    lossy_casts = [loaded] if _is_lossy(casts.get(loaded)) else []
    if lossy_casts:
        warnings.append(
            f"peft adds the experts' adapters to the base weights, which in {loaded} keeps only {casts[loaded]:.0%} of "
            "their update; load the base in float32, serve the adapter with an inference server, or omit --adapter"
        )
    if is_rounded:
        size = "" if expert_error is None else f", which differ from the base model's by {expert_error:.1%}"
        warnings.append(
            f"the adapter was trained on experts rounded to {model.expert_quantization}{size}, so its outputs on the "
            "base model differ from those in training; for the model that the run evaluated, omit --adapter"
        )
    fidelity = Fidelity(kept, False, casts, lossy_casts, expert_error if is_rounded else None, notes)
    return replace(exported, fidelity=fidelity, warnings=[*exported.warnings, *warnings])


def _is_lossy(kept: float | None) -> bool:
    return kept is not None and abs(1 - kept) > _NEGLIGIBLE_LOSS


def _measure_requantization(model: FineTunedModel) -> dict[str, float]:
    meter = UpdateMeter()
    layout = BLOCK_FORMATS.get(model.expert_quantization)
    if layout is not None or model.base.quantization:
        for sample in sample_experts(model.experts, model.adapted_experts):
            measure_requantization(meter, sample, model.weights, layout)
    return meter.results()


def _measure_experts(model: FineTunedModel) -> tuple[dict[str, float], float]:
    """Return what a sum in each 16-bit dtype keeps of the experts' update, and the relative error of their rounding."""
    meter = UpdateMeter()
    squared_error = 0.0
    squared_norm = 0.0
    for sample in sample_experts(model.experts, model.adapted_experts or sorted(model.frozen_projections)):
        merged = sample.original + (sample.trained - sample.initial)
        for dtype in HALF_DTYPES:
            meter.add_cast(dtype, sample.original, merged, merged.numel())
        squared_error += float(torch.dist(sample.initial, sample.original)) ** 2
        squared_norm += float(sample.original.norm()) ** 2
    return meter.results(), round(math.sqrt(squared_error / squared_norm), 5) if squared_norm else 0.0


def _measure_factors(model: FineTunedModel, dtype: torch.dtype) -> float | None:
    """Return the fraction of the update that the products of the rounded LoRA factors keep."""
    assert model.adapters is not None
    if dtype not in HALF_DTYPES:
        return 1.0
    meter = UpdateMeter()
    adapters = list(model.adapters.by_weight.values())
    for index in evenly_spaced(len(adapters), _SAMPLE_ADAPTERS):
        a = model.read_saved(adapters[index].a)[..., :_SAMPLE_ROWS]
        b = model.read_saved(adapters[index].b)[..., :_SAMPLE_ROWS, :]
        update = b @ a
        meter.add(WRITTEN, update, b.to(dtype).float() @ a.to(dtype).float(), update.numel())
    return meter.results().get(WRITTEN)
