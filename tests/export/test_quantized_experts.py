"""A run with quantized experts exports the model that it trained, and dequantizes less than a layer at a time."""

from __future__ import annotations

import shutil
import textwrap
from functools import partial
from operator import attrgetter

import pytest
import torch
from peft import PeftModel
from torch.testing import assert_close

from moe_fragment.codecs.weight_quantization import dequantize, quantize
from moe_fragment.export import export
from moe_fragment.settings.replica_formats import BLOCK_FORMATS
from tests.live_tensors import LiveTensors
from tests.models.pretrained.quantized_checkpoints import (
    BLOCK_FP8,
    quantize_fp8,
    randomize_int4,
    randomize_mxfp4,
)
from tests.train.published import (
    config_of,
    edit_config,
    edit_tensors,
    finetune,
    load_plain,
    logits,
    publish,
    tensors_of,
)

LORA = {"r": 2}


def round_experts(model, quantization):
    layout = BLOCK_FORMATS[quantization]
    for stack in model.parameters():
        if stack.ndim == 3:
            for matrix in stack.data:
                matrix.copy_(dequantize(quantize(matrix, layout), layout, matrix.shape))
    return model


@pytest.mark.parametrize(("family", "quantization"), [("qwen3_moe", "int4"), ("qwen3_vl_moe", "int8")])
def test_adapters_are_merged_into_the_rounded_experts(tmp_path, family, quantization):
    base = publish(tmp_path / "base", family)
    finetune(tmp_path, base, lora=LORA, expert_quantization=quantization)
    merged = export(tmp_path / "run", tmp_path / "merged")
    adapter = export(tmp_path / "run", tmp_path / "adapter", adapter=True)

    trained = PeftModel.from_pretrained(round_experts(load_plain(base), quantization), adapter.path)
    assert_close(load_plain(merged.path).state_dict(), trained.merge_and_unload().state_dict())
    assert any(f"experts rounded to {quantization}" in warning for warning in adapter.warnings)
    card = (merged.path / "README.md").read_text()
    assert f"rounded to {quantization}. This model holds their dequantized values" in card


def test_experts_without_adapters_are_rounded_too(tmp_path):
    base = publish(tmp_path / "base", "granitemoe")
    model = finetune(tmp_path, base, freeze=["experts"], expert_quantization="int4")
    exported = load_plain(export(tmp_path / "run", tmp_path / "out").path)
    for name, value in exported.named_parameters():
        trained = attrgetter(name)(model)
        if ".experts." in name:
            trained = dequantize(trained.payloads, trained.layout, trained.shape)
        assert torch.equal(value, trained), name


@pytest.mark.parametrize(("family", "rewrite"), [("gpt_oss", randomize_mxfp4), ("mixtral", randomize_int4)])
def test_native_experts_are_exported_unquantized(tmp_path, family, rewrite):
    base = publish(tmp_path / "base", family, intermediate_size=64)
    plain = shutil.copytree(base, tmp_path / "plain")
    edit_tensors(plain, rewrite(base))
    finetune(tmp_path, base, lora=LORA, expert_quantization="native")
    merged = export(tmp_path / "run", tmp_path / "merged", dtype="auto").path
    adapter = export(tmp_path / "run", tmp_path / "adapter", adapter=True).path

    assert "quantization_config" not in config_of(merged)
    assert tensors_of(merged).keys() == tensors_of(plain).keys()
    assert_close(logits(load_plain(merged)), logits(PeftModel.from_pretrained(load_plain(plain), adapter)))


@pytest.mark.parametrize(
    ("family", "quantization", "layer_fraction"), [("mixtral", "int4", 0.4), ("gpt_oss", "native", 1.0)]
)
def test_less_than_one_layer_is_dequantized(tmp_path, family, quantization, layer_fraction):
    base = publish(tmp_path / "base", family, intermediate_size=256, num_local_experts=16)
    if quantization == "native":
        randomize_mxfp4(base)
    finetune(tmp_path, base, lora=LORA, expert_quantization=quantization)
    with LiveTensors() as memory:
        export(tmp_path / "run", tmp_path / "merged")
        export(tmp_path / "run", tmp_path / "adapter", adapter=True)
    layer_bytes = 16 * 3 * 256 * 32 * 4
    assert memory.peak_bytes < layer_fraction * layer_bytes


@pytest.mark.slow
@pytest.mark.parametrize("family", ["inkling2_text", "inkling2_loop_text"])
def test_interleaved_stack_is_converted_one_expert_at_a_time(tmp_path, family):
    sizes = {"moe_intermediate_size": 256, "n_routed_experts": 32, "unpadded_vocab_size": 260}
    base = publish(tmp_path / "base", family, **sizes)
    stack = next(value for key, value in tensors_of(base).items() if key.endswith(".experts.w13_weight"))
    model = finetune(tmp_path, base, freeze=["mlp.experts"], expert_quantization="int4")
    with LiveTensors() as memory:
        merged = export(tmp_path / "run", tmp_path / "merged").path
    assert memory.peak_bytes < 1.5 * stack.nbytes, "the stack is two thirds of a layer"
    expected = dict(round_experts(load_plain(base), "int4").named_parameters())
    exported = dict(load_plain(merged).named_parameters())
    name = next(name for name in exported if name.endswith(".experts.gate_up_proj"))
    trained = attrgetter(name)(model)
    assert torch.equal(dequantize(trained.payloads, trained.layout, trained.shape), expected[name])
    assert torch.equal(exported[name], expected[name])


def compress_with_attention(base):
    pytest.importorskip("compressed_tensors", reason="install the `dev` extra")
    randomize_int4(base, only="_proj.weight")
    stored = {"quantization_status": "compressed", "ignore": ["lm_head"]}
    edit_config(base, quantization_config=config_of(base)["quantization_config"] | stored)


@pytest.mark.parametrize(
    ("family", "rewrite"),
    [
        ("gpt_oss", randomize_mxfp4),
        ("qwen3_moe", partial(quantize_fp8, config=BLOCK_FP8 | {"weight_block_size": [8, 8]}, block=(8, 8))),
        ("qwen3_moe", compress_with_attention),
    ],
    ids=["mxfp4", "fp8", "int4"],
)
@pytest.mark.filterwarnings("ignore:You passed `quantization_config`")
def test_adapter_card_loads_the_base_dequantized(tmp_path, monkeypatch, family, rewrite):
    base = publish(tmp_path / "base", family, intermediate_size=64)
    rewrite(base)
    finetune(tmp_path, base, lora=LORA, expert_quantization="native")
    merged = export(tmp_path / "run", tmp_path / "merged").path
    adapter = export(tmp_path / "run", tmp_path / "adapter", adapter=True).path
    usage = (adapter / "README.md").read_text().split("## Usage")[1].split("\n## ")[0]
    variables = {}
    monkeypatch.chdir(adapter)
    exec(textwrap.dedent(usage), variables)

    # transformers dequantizes the 4-bit formats in bf16.
    weights = variables["model"].float().merge_and_unload().state_dict()
    assert_close(weights, load_plain(merged).state_dict(), atol=2e-3, rtol=0)
    # Without a GPU, transformers dequantizes MXFP4 and FP8 even if it is not asked to.
    assert "dequantize=True" in usage
