"""Pretrained models to train with quantized experts, each with a twin that holds the dequantized values in fp32."""

import torch
from transformers import AutoModelForCausalLM
from transformers.integrations.mxfp4 import convert_moe_packed_tensors

from moe_fragment.codecs.weight_quantization import dequantize, quantize
from moe_fragment.data.tokenizer import byte_tokenizer
from moe_fragment.settings.replica_formats import BLOCK_FORMATS
from tests.fleet.finetuning import save_base
from tests.train.published import edit_config, edit_tensors, publish, tensors_of


def save_twins(home, quantization):
    """Return the directories of a model for this `model.expert_quantization`, and of its dequantized twin."""
    base = home / "base"
    twin = home / "dequantized"
    if quantization == "native":
        _save_mxfp4(base, twin)
    else:
        _save_rounded(save_base(base), twin, BLOCK_FORMATS[quantization])
    return base, twin


@torch.no_grad()
def _save_rounded(base, twin, layout):
    model = AutoModelForCausalLM.from_pretrained(base, dtype=torch.float32)
    for name, stack in model.named_parameters():
        if ".experts." in name:
            for matrix in stack:
                matrix.copy_(dequantize(quantize(matrix, layout), layout, matrix.shape))
    model.save_pretrained(twin)
    byte_tokenizer().save_pretrained(twin)


def _save_mxfp4(base, twin):
    """Save a gpt-oss, whose experts are transposed and have biases. One projection stays unquantized."""
    for path in (base, twin):
        publish(path, "gpt_oss", intermediate_size=64, num_local_experts=6, router_aux_loss_coef=0.0)
    for key, weight in tensors_of(base).items():
        if weight.ndim == 3 and key != "model.layers.0.mlp.experts.down_proj":
            experts, inputs, outputs = weight.shape
            blocks = torch.randint(256, (experts, outputs, inputs // 32, 16), dtype=torch.uint8)
            scales = torch.randint(120, 124, blocks.shape[:-1], dtype=torch.uint8)
            edit_tensors(base, {key: None, f"{key}_blocks": blocks, f"{key}_scales": scales})
            edit_tensors(twin, {key: convert_moe_packed_tensors(blocks, scales).float()})
    edit_config(base, quantization_config={"quant_method": "mxfp4"})
