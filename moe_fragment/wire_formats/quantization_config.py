"""Interprets how a pretrained model declares its quantization, in `config.json` or in `hf_quant_config.json`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from moe_fragment.wire_formats import modelopt
from moe_fragment.wire_formats.blocks import MXFP4, NVFP4_BLOCK, ScaledFormat, dividing_block, nvfp4

_COMPRESSED_FORMATS = ("float-quantized", "pack-quantized", "mxfp4-pack-quantized", "nvfp4-pack-quantized")


def take_quantization(content: dict[str, Any]) -> dict[str, Any]:
    """Remove the quantization from the content of a `config.json`, and return it. It is empty if there is none."""
    inner = (content.get("text_config") or {}).pop("quantization_config", None)
    config = content.pop("quantization_config", None) or inner
    if not config:
        return {}
    if not isinstance(config, dict):
        raise ValueError(f"quantization_config in config.json must be a JSON object, got {config!r}")
    if "expert_dtype" in content:  # DeepSeek-V4
        config = {"expert_dtype": content.pop("expert_dtype")} | config
    return modelopt.read_declaration(config) if modelopt.is_declaration(config) else config


def check_quantization(config: Mapping[str, Any]) -> None:
    """Raise a ValueError if a `quantization_config` describes an unsupported format."""
    method = config.get("quant_method", "an unnamed method")
    if method in ("fp8", "fbgemm_fp8", "mxfp4"):
        return
    if method in ("compressed-tensors", modelopt.METHOD):
        variant = (
            modelopt.unsupported_algorithm(config)
            if method == modelopt.METHOD
            else _unsupported_variant(config)
        )
        if variant is None:
            return
        method += f" {variant}"
    raise ValueError(
        f"the model is quantized with {method}, but only FP8, MXFP4, NVFP4 and compressed-tensors INT4 are "
        "supported; use the unquantized release. With LoRA, model.expert_quantization=int4 keeps its experts in 4 bits"
    )


def published_format(config: Mapping[str, Any], shape: Sequence[int]) -> ScaledFormat:
    """Predict the format of an expert's matrix of `shape` [outputs, inputs], for estimating its memory.

    Only the weight files tell the dtype of the scales and which layers are unquantized. Among several schemes, the
    largest one that names experts is assumed, or else the largest of all.

    Raises:
        ValueError: the format is not supported.
    """
    check_quantization(config)
    # ModelOpt comes first, because NVIDIA's release of DeepSeek-V4 keeps the keys of the original.
    formats = modelopt.expert_formats(config, shape)
    if not formats and (config["quant_method"] == "mxfp4" or config.get("expert_dtype") == "fp4"):
        return MXFP4
    schemes = weight_schemes(config)
    schemes = [scheme for scheme in schemes if "expert" in str(scheme["targets"]).lower()] or schemes
    formats = formats or [_scheme_format(scheme, shape) for scheme in schemes]
    block = dividing_block(config.get("weight_block_size") or (1, shape[1]), shape)
    fp8 = ScaledFormat("e4m3", block, "float32")
    return max(formats, key=lambda layout: layout.bytes_per_weight, default=fp8)


def declared_blocks(config: Mapping[str, Any], columns: int) -> list[Sequence[int]]:
    """Return the blocks of rows and columns that may share a scale in a matrix with `columns` columns."""
    blocks = [config["weight_block_size"]] if config.get("weight_block_size") else []
    blocks += [scheme_block(scheme, columns) for scheme in weight_schemes(config)]
    return blocks + modelopt.declared_blocks(config)


def weight_schemes(config: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the `weights` section of each compressed-tensors group, with the group's `format` and `targets`."""
    if "quant_algo" in config:  # ModelOpt imitates the groups, but they do not name its formats
        return []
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


def _scheme_format(scheme: Mapping[str, Any], shape: Sequence[int]) -> ScaledFormat:
    if scheme["format"] == "mxfp4-pack-quantized":
        return MXFP4
    if scheme["format"] == "nvfp4-pack-quantized":
        return nvfp4(shape, is_divisor=True)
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
        if storage == "nvfp4-pack-quantized" and scheme.get("group_size", NVFP4_BLOCK[1]) != NVFP4_BLOCK[1]:
            return f"{storage} with group_size={scheme['group_size']}"
        if scheme.get("actorder") in (True, "group", "dynamic"):
            return f"{storage} with reordered groups (actorder={scheme['actorder']})"
    return None
