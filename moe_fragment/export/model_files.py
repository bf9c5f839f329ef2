"""Writes the weight files and the configuration of a transformers model without holding the model in memory."""

from __future__ import annotations

import json
import re
import shutil
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack
from copy import deepcopy
from pathlib import Path

import torch
from huggingface_hub import split_state_dict_into_shards_factory
from tqdm import tqdm
from transformers import PreTrainedModel
from transformers.core_model_loading import revert_weight_conversion
from transformers.utils import CONFIG_NAME, SAFE_WEIGHTS_INDEX_NAME

from moe_fragment.checkpoint.safetensors_writer import SafetensorsWriter
from moe_fragment.models.pretrained.config import Json, add_version_4_keys
from moe_fragment.units import format_size

StateDict = dict[str, torch.Tensor]
HEAD = "lm_head.weight"
_PATTERN = "model{suffix}.safetensors"
_SHARD_SIZE = "50GB"
"""Maximum size of one weight file, the same as transformers' default."""


def layer_of(name: str) -> str:
    """Return the decoder layer prefix of a parameter name, or an empty string outside the decoder layers."""
    match = re.match(r"(.*?\.\d+)\.", name)
    return match[1] if match else ""


def by_layer(state: Mapping[str, torch.Tensor]) -> dict[str, StateDict]:
    """Split a state dict into one state dict per decoder layer, and one for all other tensors."""
    layers: dict[str, StateDict] = defaultdict(dict)
    for name, tensor in state.items():
        layers[layer_of(name)][name] = tensor
    return layers


def save_by_layer(
    model: PreTrainedModel,
    read: Callable[[Sequence[str]], StateDict],
    out: Path,
    *,
    stores_head: bool = False,
) -> None:
    """Write the weight files that `save_pretrained` would write, one layer at a time.

    Args:
        model: A model on the meta device, which defines the stored dtypes.
        read: Takes the name prefixes of some decoder layers and returns their weights. The empty prefix stands for all
            tensors outside the decoder layers. Each prefix is requested once.
        stores_head: Whether to write the head even if it is tied to the embedding.
    """
    left_out = {*model.all_tied_weights_keys, *(model._keys_to_ignore_on_save or ())}
    state = {name: tensor for name, tensor in model.state_dict().items() if name not in left_out}
    embedding = model.all_tied_weights_keys.get(HEAD) if stores_head else None
    if embedding is not None:
        state[HEAD] = torch.empty_like(state[embedding])
    layers = by_layer(state)
    stored = revert_weight_conversion(model, state)
    parts = [[layer] for layer in layers]
    if {
        name for layer in layers.values() for name in revert_weight_conversion(model, layer)
    } != stored.keys():
        parts = [list(layers)]  # A stored tensor spans several layers.

    def convert(part: Sequence[str]) -> StateDict:
        values = {name: tensor.to(state[name].dtype) for name, tensor in read(part).items() if name in state}
        if embedding in values:
            values[HEAD] = values[embedding]
        return dict(revert_weight_conversion(model, values))

    write_weights(stored, map(convert, parts), out)


def write_weights(stored: StateDict, parts: Iterable[StateDict], out: Path) -> None:
    """Write sharded safetensors files, or raise `OSError` if the disk has too little space.

    Args:
        stored: Meta tensors with the shape and dtype of everything to write.
        parts: The values, in any order and dtype. Each part is emptied before the next one is requested.
    """
    out.mkdir(parents=True, exist_ok=True)
    size_bytes, disk = sum(tensor.nbytes for tensor in stored.values()), shutil.disk_usage(out)
    if disk.total and size_bytes > disk.free:  # some FUSE mounts report no size
        raise OSError(
            f"{out}: the weights need {format_size(size_bytes)}, but only {format_size(disk.free)} is free; "
            "choose another directory or a smaller --dtype"
        )
    split = split_state_dict_into_shards_factory(
        stored,
        get_storage_size=lambda tensor: tensor.untyped_storage().nbytes(),
        get_storage_id=lambda tensor: tensor.untyped_storage()._cdata,  # parts of one stack stay together
        filename_pattern=_PATTERN,
        max_shard_size=_SHARD_SIZE,
    )
    with ExitStack() as stack:
        files = {
            name: stack.enter_context(
                SafetensorsWriter(out / name, {key: stored[key] for key in keys}, {"format": "pt"})
            )
            for name, keys in split.filename_to_tensors.items()
        }
        progress = stack.enter_context(
            tqdm(
                desc="writing weights", total=size_bytes, unit="B", unit_scale=True, leave=False, disable=None
            )
        )
        for part in parts:
            for key in list(part):
                files[split.tensor_to_filename[key]].write(key, part.pop(key).to(stored[key].dtype))
                progress.update(stored[key].nbytes)
    if split.is_sharded:
        index = {
            "metadata": {"total_parameters": sum(map(torch.numel, stored.values())), **split.metadata},
            "weight_map": split.tensor_to_filename,
        }
        text = json.dumps(index, indent=2, sort_keys=True) + "\n"
        (out / SAFE_WEIGHTS_INDEX_NAME).write_text(text, encoding="utf-8")


def write_config(content: Json, dtype: torch.dtype, out: Path) -> None:
    """Write a `config.json` that transformers 4 and 5 can read.

    Call this after writing the weights, so that a partial export is not loadable.
    """
    content, name = deepcopy(content), str(dtype).removeprefix("torch.")
    content.pop("transformers_weights", None)  # the name of the base's weight file
    add_version_4_keys(content)
    for section in (content, *(value for value in content.values() if isinstance(value, dict))):
        section.update({key: name for key in ("dtype", "torch_dtype") if key in section})
    content["torch_dtype"] = name
    # Infinity is written as a bare word, which both versions read; version 4 cannot decode version 5's tagged form.
    (out / CONFIG_NAME).write_text(json.dumps(content, indent=2, sort_keys=True) + "\n", encoding="utf-8")


def stays_in_fp32(model: PreTrainedModel, name: str) -> bool:
    """Return whether the model class loads this tensor in fp32 under any dtype, as is common for routers."""
    return any(f".{module}." in f".{name}." for module in model._keep_in_fp32_modules_strict or ())
