"""Exports LoRA adapters in peft's format."""

from __future__ import annotations

import json
from copy import deepcopy
from pathlib import Path
from typing import Any

import torch
from transformers import AutoModelForImageTextToText

from moe_fragment.checkpoint.format import CheckpointError
from moe_fragment.checkpoint.safetensors_writer import SafetensorsWriter
from moe_fragment.export.finetuned import FineTunedModel
from moe_fragment.export.model_files import StateDict
from moe_fragment.export.result import Exported
from moe_fragment.models.pretrained.config import parse_config
from moe_fragment.models.pretrained.loading import Pretrained


def write_adapter(model: FineTunedModel, out: Path, dtype: torch.dtype | None) -> Exported:
    """Write `adapter_model.safetensors` and `adapter_config.json`. The default dtype is fp32, as in peft."""
    assert model.adapters is not None
    if others := sorted(model.trainable - model.adapters.shapes.keys()):
        raise CheckpointError(
            f"the run also trained parameters outside its adapter, such as {others[0]}; omit --adapter"
        )
    base, adapters = model.base, model.adapters.by_weight.values()
    config = deepcopy(model.adapters.peft_config)
    config.base_model_name_or_path, config.revision = base.source.name, base.source.revision
    config.inference_mode = True
    decoder = _target_text_model(base, config) if base.is_multimodal else "model"

    def convert(entries: StateDict) -> StateDict:
        return {
            key.replace("base_model.model.model.", f"base_model.model.{decoder}.", 1): value.to(
                dtype or torch.float32
            )
            for key, value in entries.items()
        }

    outlines: StateDict = {}
    for adapter in adapters:
        outlines |= convert(adapter.to_peft(model.saved[adapter.a], model.saved[adapter.b]))
    with SafetensorsWriter(out / "adapter_model.safetensors", outlines, {"format": "pt"}) as file:
        for adapter in adapters:
            for key, value in convert(
                adapter.to_peft(model.read_saved(adapter.a), model.read_saved(adapter.b))
            ).items():
                file.write(key, value)
    config.save_pretrained(str(out))
    exported = model.describe(out, adapter=True)
    if base.overrides:
        exported.left_out.append(
            f"the model.config overrides {json.dumps(base.overrides)}; apply them when you load the base model"
        )
    if buffers := sorted(filter(model.is_changed, model.saved.keys() - model.adapters.shapes.keys())):
        exported.left_out.append(
            f"{len(buffers)} buffers that training changed, such as {buffers[0]}; the merged model includes them"
        )
    if base.is_multimodal:
        exported.warnings.append(
            "load the base with AutoModelForImageTextToText; the text-only class has other module names"
        )
    if base.quantization:
        exported.warnings.append(
            "the adapter was trained on the dequantized base model; load the base dequantized"
        )
    return exported


def _target_text_model(base: Pretrained, config: Any) -> str:
    """Make the LoRA `config` apply only to the text decoder of a multimodal model.

    peft selects modules by name suffix, which could also match modules of the vision encoder. Matches outside the
    decoder are stored in `config.exclude_modules`. Return the decoder's module path.
    """
    with torch.device("meta"):
        multimodal = AutoModelForImageTextToText.from_config(parse_config(base.config_json))
    modules, decoder = dict(multimodal.named_modules()), multimodal.get_decoder()
    path: str = next(name for name, module in modules.items() if module is decoder)
    suffixes = tuple(f".{target}" for target in config.target_modules or ())
    config.exclude_modules = [
        name for name in modules if name.endswith(suffixes) and not name.startswith(path)
    ] or None
    return path
