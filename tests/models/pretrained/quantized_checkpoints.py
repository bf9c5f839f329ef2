"""Rewrites a tiny model in the quantized formats in which real ones are published.

Each function changes the files in place, and returns the fp32 values that the quantized tensors represent, by key.
"""

from __future__ import annotations

import itertools
from pathlib import Path
from typing import Any

import torch
from transformers.integrations.mxfp4 import convert_moe_packed_tensors

from tests.train.published import edit_config, edit_tensors, tensors_of

BLOCK_FP8 = {"quant_method": "fp8", "weight_block_size": [16, 16], "activation_scheme": "dynamic"}


def quantize_fp8(
    base: Path, config: dict[str, Any], block: tuple[int, int], suffix: str = "_scale_inv"
) -> dict[str, torch.Tensor]:
    """Quantize all projections and experts, whether those are stored one by one or stacked."""
    stored = {}
    expected = {}
    for key, weight in tensors_of(base).items():
        if weight.ndim == 3:
            experts = [_fp8_matrix(matrix, block) for matrix in weight]
            stored[key], stored[key + suffix], expected[key] = map(torch.stack, zip(*experts, strict=True))
        elif key.endswith("_proj.weight") or (".experts." in key and key.endswith(".weight")):
            stored[key], stored[key + suffix], expected[key] = _fp8_matrix(weight, block)
            if config.get("activation_scheme") == "static":
                stored[key.replace("weight", "input_scale")] = torch.tensor(1.0)
    edit_tensors(base, stored)
    edit_config(base, quantization_config=config)
    return expected


def _fp8_matrix(weight: torch.Tensor, block: tuple[int, int]) -> tuple[torch.Tensor, ...]:
    rows, columns = (
        [slice(at, at + step) for at in range(0, size, step)]
        for size, step in zip(weight.shape, block, strict=True)
    )
    codes = torch.empty(weight.shape)
    values = torch.empty(weight.shape)
    scales = []
    for part in itertools.product(rows, columns):
        scales.append(weight[part].float().abs().max() / 448)
        codes[part] = (weight[part].float() / scales[-1]).to(torch.float8_e4m3fn).float()
        values[part] = codes[part] * scales[-1]
    grid = torch.stack(scales).view(len(rows), -1) if len(scales) > 1 else scales[0]
    return codes.to(torch.float8_e4m3fn), grid, values


def randomize_mxfp4(base: Path) -> dict[str, torch.Tensor]:
    """Replace the experts of gpt-oss by random MXFP4 weights, which transformers decodes."""
    expected = {}
    for key, weight in tensors_of(base).items():
        if weight.ndim == 3:
            experts, inputs, outputs = weight.shape
            blocks = torch.randint(256, (experts, outputs, inputs // 32, 16), dtype=torch.uint8)
            scales = torch.randint(119, 124, blocks.shape[:-1], dtype=torch.uint8)
            edit_tensors(base, {key: None, f"{key}_blocks": blocks, f"{key}_scales": scales})
            expected[key] = convert_moe_packed_tensors(blocks, scales).float()
    edit_config(base, quantization_config={"quant_method": "mxfp4"})
    return expected


def int4_config(**changes: Any) -> dict[str, Any]:
    """Return a `quantization_config` for compressed-tensors INT4, with `changes` to its `weights` section."""
    weights = {"num_bits": 4, "type": "int", "strategy": "group", "group_size": 8, "symmetric": True}
    groups = {"group_0": {"targets": ["Linear"], "weights": weights | changes}}
    return {"quant_method": "compressed-tensors", "format": "pack-quantized", "config_groups": groups}


def randomize_int4(base: Path, only: str = ".experts.", *, symmetric: bool = True) -> dict[str, torch.Tensor]:
    """Replace the matrices whose keys contain `only` by random compressed-tensors INT4 weights."""
    stored: dict[str, torch.Tensor | None] = {}
    expected = {}
    for key, weight in tensors_of(base).items():
        if only not in key:
            continue
        rows, columns = weight.shape
        codes = torch.randint(-8, 8, (rows, columns))
        scales = (0.05 * torch.rand(rows, columns // 8)).bfloat16()
        stored[key] = None
        stored[f"{key}_packed"] = _pack_int32(codes)
        stored[f"{key}_scale"] = scales
        stored[f"{key}_shape"] = torch.tensor([rows, columns])
        if not symmetric:
            zero_points = torch.randint(-8, 8, scales.shape)
            stored[f"{key}_zero_point"] = _pack_int32(zero_points.T).T.contiguous()
            codes = codes - zero_points.repeat_interleave(8, dim=1)
        expected[key] = codes * scales.float().repeat_interleave(8, dim=1)
    edit_tensors(base, stored)
    edit_config(base, quantization_config=int4_config(symmetric=symmetric))
    return expected


def _pack_int32(codes: torch.Tensor) -> torch.Tensor:
    return ((codes + 8).unflatten(1, (-1, 8)) << 4 * torch.arange(8)).sum(-1).int()
