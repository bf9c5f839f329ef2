"""Experts are read as payloads that decode to exactly the weights of the dequantized checkpoint."""

from __future__ import annotations

import shutil
from functools import partial
from unittest import mock

import pytest
import torch
from transformers.core_model_loading import Chunk

from moe_fragment.codecs.weight_quantization import dequantize, quantize
from moe_fragment.models.pretrained import tensors
from moe_fragment.models.pretrained.loading import Pretrained
from moe_fragment.models.pretrained.published_experts import find_published_experts
from moe_fragment.schema import ConfigError
from moe_fragment.settings.replica_formats import BLOCK_FORMATS
from moe_fragment.wire_formats.quantization_config import published_format
from tests.models.pretrained.quantized_checkpoints import (
    BLOCK_FP8,
    int4_config,
    quantize_fp8,
    randomize_int4,
    randomize_mxfp4,
)
from tests.train.published import edit_config, edit_tensors, publish

GATE_UP = "model.layers.1.mlp.experts.gate_up_proj"
UP = "model.layers.1.mlp.experts.3.up_proj.weight"
block_fp8 = partial(quantize_fp8, config=BLOCK_FP8, block=(16, 16))
CASES = {
    "FP8, a partial block between gate and up": ("qwen3_moe", block_fp8),
    "FP8, one scale each for w1 and w3": ("mixtral", partial(block_fp8, block=(99, 99))),
    "FP8, stacked": ("granitemoe", block_fp8),
    "FP8, stacked and transposed": ("qwen3_vl_moe", block_fp8),
    "MXFP4, square and transposed": ("gpt_oss", randomize_mxfp4),
    "INT4": ("deepseek_v3", randomize_int4),
    "INT4 with zero points": ("qwen3_moe", partial(randomize_int4, symmetric=False)),
}


@pytest.mark.parametrize("case", CASES)
def test_payloads_decode_to_the_published_values(tmp_path, case):
    family, rewrite = CASES[case]
    base = publish(tmp_path / "base", family, intermediate_size=32)
    plain = shutil.copytree(base, tmp_path / "plain")
    edit_tensors(plain, rewrite(base))
    reference = Pretrained(str(plain)).open_weights()
    weights = Pretrained(str(base)).open_weights()
    names = [name for name, value in weights.model.named_parameters() if value.ndim == 3]
    assert len(names) == 4
    for name in names:
        expected = reference.read(name)[[5, 2]]
        layout = weights.published_format(name)
        payloads = weights.read_payloads(name, [5, 2], layout)
        assert torch.equal(dequantize(payloads, layout, expected.shape[1:]), expected)
        assert torch.equal(weights.read(name, [5, 2]), expected)
        assert weights.read_payloads(name, [], layout).shape == (0, payloads.shape[1])
        for rounded in BLOCK_FORMATS.values():
            assert torch.equal(weights.read_payloads(name, [2], rounded)[0], quantize(expected[1], rounded))


def test_only_the_requested_expert_is_read_and_its_size_is_predicted(tmp_path):
    expected = randomize_int4(publish(tmp_path, num_experts=12), "layers.1.mlp.experts.")
    with mock.patch.object(tensors, "_read_file", wraps=tensors._read_file) as read:
        weights = Pretrained(str(tmp_path)).open_weights()
        layout = weights.published_format(GATE_UP)
        (payload,) = weights.read_payloads(GATE_UP, [3], layout)
    assert sum(call.args[-1] for call in read.call_args_list) == len(payload)
    assert torch.equal(dequantize(payload, layout, torch.Size([48, 32]))[24:], expected[UP])
    assert published_format(int4_config(), (24, 32)) == layout
    assert weights.published_format("model.layers.0.mlp.experts.gate_up_proj") is None


@pytest.mark.parametrize(
    ("config", "bytes_per_weight"),
    [
        ({"quant_method": "mxfp4"}, 17 / 32),
        ({"quant_method": "fp8", "weight_block_size": [128, 128]}, 1 + 4 / 128**2),
        (int4_config(group_size=32), 18 / 32),
        (int4_config(group_size=-1, symmetric=False), 0.5 + 3 / 2048),
    ],
)
def test_bytes_per_weight(config, bytes_per_weight):
    assert published_format(config, (768, 2048)).bytes_per_weight == bytes_per_weight


def test_experts_without_a_common_format_load_only_dequantized(tmp_path):
    expected = randomize_int4(publish(tmp_path), "up_proj")
    base = Pretrained(str(tmp_path))
    weights = base.open_weights()
    assert torch.equal(weights.read(GATE_UP)[3, 24:], expected[UP])
    with pytest.raises(ConfigError, match=r"up_proj.weight is quantized but .*gate_proj.weight is not"):
        weights.published_format(GATE_UP)
    with pytest.raises(ConfigError, match="rearranges its weights with Chunk"):
        find_published_experts(GATE_UP, (24, 32), [{UP: base.tensors[UP]}], [Chunk(dim=1)])


@pytest.mark.parametrize(
    ("scheme", "changes", "message"),
    [
        ({"num_bits": 8}, {}, "pack-quantized with num_bits=8"),
        ({"actorder": "group"}, {}, "reordered groups"),
        ({"group_size": 16}, {}, "contradicts quantization_config"),
        ({"symmetric": False}, {}, "weight_zero_point is missing"),
        ({}, {f"{UP}_g_idx": torch.arange(32)}, "reordered groups"),
        ({}, {f"{UP}_zero_point": torch.zeros(24, 4, dtype=torch.int8)}, "only zero points packed"),
        ({}, {f"{UP}_scale": None}, "weight_scale is missing"),
    ],
)
def test_unsupported_int4_is_refused_with_the_cause(tmp_path, scheme, changes, message):
    randomize_int4(publish(tmp_path), UP)
    edit_config(tmp_path, quantization_config=int4_config(**scheme))
    edit_tensors(tmp_path, changes)
    with pytest.raises(ConfigError, match=message):
        Pretrained(str(tmp_path)).open_weights()
