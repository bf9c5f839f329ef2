"""Interprets the `quantization_config` in a pretrained model's `config.json`."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

from moe_fragment.wire_formats.blocks import MXFP4, ScaledFormat

_COMPRESSED_FORMATS = ("float-quantized", "pack-quantized", "mxfp4-pack-quantized")


def check_quantization(config: Mapping[str, Any]) -> None:
    """Raise a ValueError if a `quantization_config` describes an unsupported format."""
    method = config.get("quant_method", "an unnamed method")
    if method in ("fp8", "fbgemm_fp8", "mxfp4"):
        return
    if method == "compressed-tensors":
        variant = _unsupported_variant(config)
        if variant is None:
            return
        method += f" {variant}"
    raise ValueError(
        f"the model is quantized with {method}, but only FP8, MXFP4 and compressed-tensors INT4 are supported; "
        "use the unquantized release"
    )


def published_format(config: Mapping[str, Any], shape: Sequence[int]) -> ScaledFormat:
    """Predict the format of an expert's matrix of `shape` [outputs, inputs], for estimating its memory.

    Only the weight files tell the dtype of the scales and which layers are unquantized. Among several schemes, the
    largest one that names experts is assumed, or else the largest of all.

    Raises:
        ValueError: the format is not supported.
    """
    check_quantization(config)
    if config["quant_method"] == "mxfp4":
        return MXFP4
    schemes = weight_schemes(config)
    schemes = [scheme for scheme in schemes if "expert" in str(scheme["targets"]).lower()] or schemes
    formats = [_scheme_format(scheme, shape) for scheme in schemes]
    block = dividing_block(config.get("weight_block_size") or (1, shape[1]), shape)
    fp8 = ScaledFormat("e4m3", block, "float32")
    return max(formats, key=lambda layout: layout.bytes_per_weight, default=fp8)


def weight_schemes(config: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the `weights` section of each compressed-tensors group, with the group's `format` and `targets`."""
    schemes = []
    for group in (config.get("config_groups") or {}).values():
        if isinstance(group, Mapping) and group.get("weights"):
            storage = group.get("format") or config.get("format")
            schemes.append({**group["weights"], "format": storage, "targets": group.get("targets")})
    return schemes


def scheme_block(scheme: Mapping[str, Any], columns: int) -> Sequence[int]:
    """Return the rows and columns that share a scale under one of `weight_schemes`."""
    group_size = scheme.get("group_size") or -1  # -1 means one scale per row
    return scheme.get("block_structure") or (1, group_size if group_size > 0 else columns)


def dividing_block(block: Sequence[int], shape: Sequence[int]) -> tuple[int, int]:
    """Return the largest block that tiles both `block` and a matrix of `shape`, whose last blocks may be partial."""
    rows, columns = (math.gcd(min(step, size), size) for step, size in zip(block, shape, strict=True))
    return rows, columns


def _scheme_format(scheme: Mapping[str, Any], shape: Sequence[int]) -> ScaledFormat:
    if scheme["format"] == "mxfp4-pack-quantized":
        return MXFP4
    block = dividing_block(scheme_block(scheme, shape[1]), shape)
    if scheme["format"] == "pack-quantized":
        return ScaledFormat("int4", block, "bfloat16", has_zero_points=not scheme.get("symmetric", True))
    return ScaledFormat("e4m3", block, "bfloat16")


def _unsupported_variant(config: Mapping[str, Any]) -> str | None:
    """Describe why a compressed-tensors checkpoint cannot be read, or return None if it can."""
    is_sparse = (config.get("sparsity_config") or {}).get("format", "dense") != "dense"
    if is_sparse or config.get("transform_config"):
        return "with sparsity or transforms"
    for scheme in weight_schemes(config) or [{"format": config.get("format")}]:
        storage = scheme["format"]
        if storage not in _COMPRESSED_FORMATS:
            return str(storage)
        if storage == "pack-quantized" and scheme.get("num_bits") != 4:
            return f"{storage} with num_bits={scheme.get('num_bits')}"
        if scheme.get("actorder") in (True, "group", "dynamic"):
            return f"{storage} with reordered groups (actorder={scheme['actorder']})"
    return None
