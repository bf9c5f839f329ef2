"""Quantized checkpoints are dequantized tensor by tensor, or refused before any rank starts."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
from torch.testing import assert_close
from transformers import AutoModelForCausalLM

from moe_fragment.export import export
from moe_fragment.models.pretrained import tensors
from moe_fragment.models.pretrained.loading import Pretrained, load_weights
from moe_fragment.schema import ConfigError
from moe_fragment.train.model_builder import check_model
from tests.models.pretrained.quantized_checkpoints import BLOCK_FP8, quantize_fp8, randomize_mxfp4
from tests.train.published import (
    config_of,
    edit_config,
    finetune,
    finetune_recipe,
    publish,
    tensors_of,
)
from tests.train.runs import load

COMPRESSED = {"quant_method": "compressed-tensors", "format": "float-quantized"}


@pytest.mark.parametrize(
    ("config", "block", "suffix"),
    [
        (BLOCK_FP8, (16, 16), "_scale_inv"),
        ({"quant_method": "fp8", "activation_scheme": "static"}, (99, 99), "_scale"),
        (COMPRESSED, (1, 99), "_scale"),
        (COMPRESSED | {"config_groups": {"a": {"weights": {"block_structure": [16, 8]}}}}, (16, 8), "_scale"),
    ],
    ids=["partial blocks", "per tensor", "per channel", "compressed-tensors blocks"],
)
def test_fp8(tmp_path: Path, config: dict[str, Any], block: tuple[int, int], suffix: str) -> None:
    base, out = publish(tmp_path / "base", dtype=torch.bfloat16), tmp_path / "out"
    keys = tensors_of(base).keys()
    expected = quantize_fp8(base, config, block, suffix)
    model = finetune(tmp_path, base, freeze=["layers"])
    assert torch.equal(
        model.model.layers[1].mlp.experts.down_proj[3],
        expected["model.layers.1.mlp.experts.3.down_proj.weight"],
    )
    (omission,) = export(tmp_path / "run", out, dtype="auto").left_out
    assert omission.startswith("quantization_config")
    assert "quantization_config" not in config_of(out)
    exported = tensors_of(out)
    assert exported.keys() == keys
    for key, values in expected.items():
        assert torch.equal(exported[key], values.bfloat16()), key


def test_block_fp8_matches_transformers(tmp_path: Path) -> None:
    quantize_fp8(publish(tmp_path, moe_intermediate_size=32), BLOCK_FP8, (16, 16))
    edit_config(tmp_path, quantization_config=BLOCK_FP8 | {"dequantize": True})
    reference = AutoModelForCausalLM.from_pretrained(tmp_path, dtype=torch.float32)
    assert_close(
        load_weights(str(tmp_path), attention="eager").state_dict(), reference.state_dict(), atol=0, rtol=0
    )


def test_mxfp4_matches_transformers_and_reads_only_requested_experts(tmp_path: Path) -> None:
    base = publish(tmp_path / "base", "gpt_oss", torch.bfloat16, intermediate_size=64)
    expected = {key: value.bfloat16() for key, value in randomize_mxfp4(base).items()}
    name = "model.layers.1.mlp.experts.down_proj"
    with mock.patch.object(tensors, "_read_file", wraps=tensors._read_file) as read:
        weights = Pretrained(str(base)).open_weights()
        assert torch.equal(weights.read(name, [5, 2]), expected[name][[5, 2]].float())
    assert sum(call.args[-1] for call in read.call_args_list) == 2 * 64 * 17  # 64 blocks per expert
    finetune(tmp_path, base, freeze=["experts"])
    exported = tensors_of(export(tmp_path / "run", tmp_path / "out", dtype="auto").path)
    assert_close({key: exported[key] for key in expected}, expected, atol=0, rtol=0)


@pytest.mark.parametrize(
    ("config", "suffix", "message"),
    [
        ({"quant_method": "gptq"}, "_scale", "with gptq, .* unquantized release.*expert_quantization=int4"),
        (COMPRESSED | {"format": "int-quantized"}, "_scale", "compressed-tensors int-quantized"),
        (BLOCK_FP8, "_other", "weight_scale_inv is missing"),
        (BLOCK_FP8 | {"weight_block_size": [8, 8]}, "_scale_inv", "contradicts quantization_config"),
    ],
)
def test_unsupported_checkpoints_are_refused_early(
    tmp_path: Path, config: dict[str, Any], suffix: str, message: str
) -> None:
    quantize_fp8(publish(tmp_path / "base"), config, (16, 16), suffix)
    recipe = load(finetune_recipe(tmp_path, tmp_path / "base"))
    with pytest.raises(ConfigError, match=f"^model.pretrained: .*{message}"):
        check_model(recipe, recipe.fleet())
