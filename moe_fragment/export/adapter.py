"""Exports LoRA adapters in peft's format."""

from __future__ import annotations

import json
from copy import deepcopy
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from transformers import AutoModelForImageTextToText

from moe_fragment.checkpoint.safetensors_writer import SafetensorsWriter
from moe_fragment.export.errors import IncompleteAdapterError
from moe_fragment.export.finetuned import FineTunedModel
from moe_fragment.export.model_files import StateDict
from moe_fragment.export.result import Exported
from moe_fragment.models.pretrained.config import parse_config
from moe_fragment.models.pretrained.expert_tensors import FusedExperts
from moe_fragment.models.pretrained.loading import Pretrained


def write_adapter(model: FineTunedModel, out: Path, dtype: torch.dtype | None) -> Exported:
    """Write `adapter_model.safetensors` and `adapter_config.json`. The default dtype is fp32, as in peft."""
    assert model.adapters is not None
    token_rows = {rows.name: rows for rows in model.token_rows.values()}
    parameters = model.adapters.shapes.keys() | token_rows.keys()
    if others := sorted(model.trainable - parameters):
        raise IncompleteAdapterError(
            f"the run also trained parameters outside its adapter, such as {others[0]}; omit --adapter"
        )
    base, adapters = model.base, model.adapters.by_weight.values()
    config = deepcopy(model.adapters.peft_config)
    config.base_model_name_or_path, config.revision = base.source.name, base.source.revision
    config.inference_mode = True
    decoder = _target_text_model(base, config) if base.is_multimodal else "model"
    if token_rows:
        config.trainable_token_indices = _token_indices(model, decoder)

    def convert(entries: StateDict) -> StateDict:
        return {
            key.replace("base_model.model.model.", f"base_model.model.{decoder}.", 1): value.to(
                dtype or torch.float32
            )
            for key, value in entries.items()
        }

    row_entries: StateDict = {}
    for name, rows in token_rows.items():
        row_entries |= convert(rows.to_peft(model.read_saved(name)))
    outlines = dict(row_entries)
    for adapter in adapters:
        outlines |= convert(adapter.to_peft(model.saved[adapter.a], model.saved[adapter.b]))
    with SafetensorsWriter(out / "adapter_model.safetensors", outlines, model.adapter_metadata()) as file:
        for key, value in row_entries.items():
            file.write(key, value)
        for adapter in adapters:
            for key, value in convert(
                adapter.to_peft(model.read_saved(adapter.a), model.read_saved(adapter.b))
            ).items():
                file.write(key, value)
    config.save_pretrained(str(out))
    exported = model.describe(out, adapter=True)
    if token_rows:
        exported.warnings.append(
            f"the adapter holds the embedding and LM head rows of {len(model.adapters.token_ids)} token(s), which "
            "only peft loads; for an inference server, omit --adapter"
        )
    overrides = dict(base.overrides)
    if base.new_token_ids:
        exported.warnings.append(
            f"call resize_token_embeddings({overrides.pop('vocab_size')}) on the base model before loading the adapter"
        )
    if overrides:
        exported.left_out.append(
            f"the model.config overrides {json.dumps(overrides)}; apply them when you load the base model"
        )
    if buffers := sorted(filter(model.is_changed, model.saved.keys() - parameters)):
        exported = replace(exported, omits_trained_buffers=True)
        exported.left_out.append(
            f"{len(buffers)} buffers that training changed, such as {buffers[0]}; the merged model includes them"
        )
    if not model.has_weights and (buffers := sorted(model.saved.keys() - parameters)):
        exported.warnings.append(
            f"{len(buffers)} buffers, such as {buffers[0]}, were not compared with the base model, which is not "
            "downloaded; if model.router_bias_update_rate changed them, omit --adapter"
        )
    if base.is_multimodal:
        exported.warnings.append(
            "load the base with AutoModelForImageTextToText; the text-only class has other module names"
        )
    if problem := _base_loading_problem(model):
        exported = replace(exported, has_loadable_base=False)
        exported.warnings.append(
            f"transformers cannot load the base model, because {problem}, so peft cannot apply the adapter; for a "
            "model that transformers loads, omit --adapter"
        )
    elif base.quantization:
        exported.warnings.append(
            "the adapter was trained on the dequantized base model; load the base dequantized"
        )
    return exported


def _base_loading_problem(model: FineTunedModel) -> str | None:
    """Return why transformers would fail on the base model, or would silently load other weights."""
    if model.base.quantization.get("quant_algo"):
        return "it is quantized with ModelOpt"
    if any(isinstance(tensor, FusedExperts) for tensor in model.weights.tensors.values()):
        return "it stores separate experts where transformers expects fused ones"
    return None


def _token_indices(model: FineTunedModel, decoder: str) -> dict[str, list[int]]:
    """Return peft's `trainable_token_indices` for a base model whose text decoder has the module path `decoder`.

    Raises:
        IncompleteAdapterError: peft would compute other outputs than the trained model.
    """
    problem = ""
    if list(model.weights.model.get_input_embeddings().children()):
        problem = "skip the normalization inside this model's embedding"
    elif getattr(model.base.config, "tie_word_embeddings", False) and not model.weights.tied:
        problem = "tie the embedding and the LM head, which differ in the base model"
    if problem:
        raise IncompleteAdapterError(
            f"the run trained token rows, with which peft would {problem}; omit --adapter"
        )
    return {
        rows.module.replace("model.", f"{decoder}.", 1): list(rows.ids) for rows in model.token_rows.values()
    }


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
