"""Exports a model in Hugging Face format using only its training checkpoints.

No files of a pretrained base model are needed. This suits models that were trained from scratch.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

import torch
from transformers import AutoConfig, AutoModelForCausalLM

from moe_fragment.checkpoint.consolidate import ConsolidatedModel
from moe_fragment.checkpoint.format import Checkpoint, Manifest
from moe_fragment.export.base import open_script_base
from moe_fragment.export.checkpoints import check_tensors
from moe_fragment.export.model_code import write_model_code
from moe_fragment.export.model_files import StateDict, by_layer, save_by_layer, stays_in_fp32, write_config
from moe_fragment.export.result import Exported
from moe_fragment.export.rounding import Rounder, read_initial
from moe_fragment.export.script_runs import MergedWeights
from moe_fragment.export.serving.support import NEVER_TIED
from moe_fragment.models.configuration import FragmentMoeConfig
from moe_fragment.models.pretrained.config import remove_mtp_layers
from moe_fragment.models.pretrained.loading import GENERATION
from moe_fragment.models.pretrained.weight_mapping import StoredWeights
from moe_fragment.models.transformers_equivalent import transformers_equivalent
from moe_fragment.schema import ConfigError


def write_standalone(
    joined: ConsolidatedModel, checkpoint: Checkpoint, out: Path, dtype: torch.dtype, rounder: Rounder
) -> Exported:
    """Write a model's weights and configuration to `out` in Hugging Face format.

    FragmentMoe, this package's own architecture, is converted to an equivalent transformers architecture if one exists.
    Otherwise, its code is added.
    """
    manifest = checkpoint.manifest
    config = AutoConfig.for_model(**manifest.model)
    weights = MergedWeights(joined, manifest) if manifest.peft else joined
    why = ""
    convert: Callable[[StateDict], StateDict] = dict
    if isinstance(config, FragmentMoeConfig):
        try:
            config, convert = transformers_equivalent(config)
        except ValueError as error:
            why = str(error)
    with torch.device("meta"):
        model = AutoModelForCausalLM.from_config(config, dtype=torch.float32)
    required = model.state_dict().keys() - model.all_tied_weights_keys.keys()
    check_tensors(model, convert(weights.outline), required, checkpoint.path)
    for name, tensor in (*model.named_parameters(), *model.named_buffers()):
        if tensor.is_floating_point() and not stays_in_fp32(model, name):
            tensor.data = tensor.data.to(dtype)
    layers = by_layer(weights.outline)

    stored = model.state_dict()
    parameters = dict(model.named_parameters())
    is_finetuned = bool(manifest.model.get("_name_or_path"))
    base = _open_local_base(manifest) if is_finetuned else None

    def read_rounded(name: str) -> torch.Tensor:
        values = weights.read(name)
        if not is_finetuned:
            return values
        initial, rows = (None, None) if base is None else read_initial(base, name, values.shape)
        return rounder.round(
            name,
            values,
            stored[name].dtype if name in stored else values.dtype,
            initial,
            rows,
            counts=name in parameters,
        )

    def read(keys: Sequence[str]) -> StateDict:
        return convert({name: read_rounded(name) for key in keys for name in layers.get(key, ())})

    save_by_layer(model, read, out, stores_head=config.model_type in NEVER_TIED)
    if not (out / GENERATION).exists():
        model.generation_config.save_pretrained(out)
    architecture = type(model).__name__
    content = model.config.to_diff_dict() | {"architectures": [architecture]}
    remove_mtp_layers(content)
    if why:
        content |= write_model_code(out)
    write_config(content, dtype, out)
    return Exported(out, manifest.step, architecture, why=why, needs_remote_code=bool(why))


def _open_local_base(manifest: Manifest) -> StoredWeights | None:
    """Open the model that a script has fine-tuned, if it is on this machine. It serves only to measure the update."""
    if manifest.base is not None:  # The caller has already found it to be missing or different.
        return None
    revision = manifest.frozen.revision if manifest.frozen else None
    with suppress(ConfigError, OSError):
        base = open_script_base(manifest.model["_name_or_path"], manifest.model, revision)
        if not base.source.needs_download:
            return base.open_weights()
    return None
