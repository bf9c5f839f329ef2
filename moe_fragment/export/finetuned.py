"""Exports a fine-tuned model as a copy of its base in which the trained tensors are replaced.

Keys, layouts and `config.json` stay as published, so the export loads wherever the base does.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Set
from contextlib import suppress
from copy import deepcopy
from pathlib import Path

import torch
from transformers import AutoModelForCausalLM

from moe_fragment.checkpoint.consolidate import ConsolidatedModel
from moe_fragment.checkpoint.format import Checkpoint, CheckpointError
from moe_fragment.experts.frozen import PROJECTIONS
from moe_fragment.export.checkpoints import check_tensors
from moe_fragment.export.frozen_experts import FrozenExperts
from moe_fragment.export.model_code import write_model_code
from moe_fragment.export.model_files import StateDict, stays_in_fp32, write_config, write_weights
from moe_fragment.export.result import Exported
from moe_fragment.export.rounding import Rounder, read_initial
from moe_fragment.export.script_runs import canonical_name, restore_adapters
from moe_fragment.models.configuration import FragmentMoeConfig
from moe_fragment.models.lora import base_name
from moe_fragment.models.moe_layers import expert_layers
from moe_fragment.models.pretrained.loading import Pretrained
from moe_fragment.models.pretrained.source import HeadersUnavailableError
from moe_fragment.models.pretrained.weight_mapping import StoredWeights, TensorGroup
from moe_fragment.models.trainable import select_trainable
from moe_fragment.prose import join_names
from moe_fragment.settings.model import ModelConfig
from moe_fragment.settings.replica_formats import BLOCK_FORMATS


class FineTunedModel:
    """A base model together with the tensors that a run has trained.

    Args:
        casts: the dtypes to which a script rounded frozen weights, by name.
        needs_weights: False if only the adapter is read. The weights of a base on the hub are then not downloaded.

    Raises:
        CheckpointError: the checkpoints lack a trainable tensor, or have one that the model does not.
    """

    def __init__(
        self,
        base: Pretrained,
        joined: ConsolidatedModel,
        checkpoint: Checkpoint,
        *,
        casts: Mapping[str, torch.dtype] | None = None,
        needs_weights: bool = True,
    ) -> None:
        manifest = checkpoint.manifest
        self.base, self._joined, self._step = base, joined, manifest.step
        self._casts = casts or {}
        self._base_fingerprint = manifest.base.fingerprint if manifest.base else base.fingerprint
        self.weights = base.open_weights() if needs_weights else _open_headers(base)
        self.has_weights = not base.source.needs_download
        """Whether the values of the base model's tensors can be read."""
        self._saved_names = {canonical_name(name): name for name in joined.outline}
        self.saved = {name: joined.outline[saved] for name, saved in self._saved_names.items()}
        """Meta tensors with the shape of each checkpointed parameter and buffer."""
        with torch.device("meta"):
            model = AutoModelForCausalLM.from_config(deepcopy(base.config))
        if record := manifest.base:
            if record.lora is not None and not self.weights.tied:
                # The base may store two different matrices, whatever its configuration says.
                head = model.get_output_embeddings()
                head.weight = torch.nn.Parameter(head.weight.detach())
            settings = {"pretrained": base.name, "lora": record.lora, "freeze": record.freeze}
            self.adapters = select_trainable(model, ModelConfig.model_validate(settings), record.lora_layout)
        else:
            model.requires_grad_(False)  # A script may have frozen any parameter.
            self.adapters = restore_adapters(model, manifest) if manifest.peft else None
        self._adapted = self.adapters.by_weight if self.adapters else {}
        self.token_rows = self.adapters.token_rows if self.adapters else {}
        """The rows that LoRA trained in the embedding and the LM head, by weight name."""
        required = {name for name, parameter in model.named_parameters() if parameter.requires_grad}
        check_tensors(model, self.saved, required, checkpoint.path)
        self._trained = {
            alias: name for name in self.saved for alias in self.weights.tied.get(name, [base_name(name)])
        }
        self.trainable = required | {canonical_name(name.partition("#")[0]) for name in manifest.sizes}
        _check_ties(
            self.weights, self.saved.keys() | (manifest.frozen.tensors if manifest.frozen else {}).keys()
        )
        for name in self.saved.keys() - self.trainable:
            if not self.has_weights:
                del self._trained[name]
                continue
            # Buffers are always checkpointed. If training only rounded one, the base has the better values.
            saved, original = self.read_saved(name), self.weights.read(name)
            if original is not None and torch.equal(saved, original.to(saved.dtype)):
                del self._trained[name]
        self.expert_quantization = record.expert_quantization if record else "none"
        layout = BLOCK_FORMATS.get(self.expert_quantization)
        self.experts = FrozenExperts(self.weights, layout, self._adapted, self.read_saved, self._casts)
        self.frozen_projections = _expert_projections(self.weights.model) - self._trained.keys()

    def read_saved(self, name: str) -> torch.Tensor:
        """Read a parameter or buffer as stored in the checkpoints. `name` must be a key of `self.saved`."""
        return self._joined.read(self._saved_names[name])

    def is_changed(self, name: str) -> bool:
        """Return whether training changed this parameter or buffer of the base model, or kept it quantized."""
        if self.expert_quantization != "none" and name in self.frozen_projections:
            return True
        return any(name in names for names in (self._trained, self._adapted, self.token_rows, self._casts))

    @property
    def adapted_experts(self) -> list[str]:
        """The frozen projections of the routed experts that have adapters."""
        return sorted(self.frozen_projections & self._adapted.keys())

    def read(self, name: str, rounder: Rounder, dtype: torch.dtype) -> torch.Tensor:
        """Return a parameter or buffer after training, with its adapter merged. `rounder` gives it the `dtype`."""
        if name in self.frozen_projections:
            return self.experts.read(name, rounder, dtype)
        weight = self.read_saved(self._trained[name]) if name in self._trained else self._read_base(name)
        seed = self.weights.tied.get(name, [name])[0]  # The copies of a tied weight must stay equal.
        if (rows := self.token_rows.get(name)) is not None:
            merged = rows.merge(weight, self.read_saved(rows.name))
            return rounder.round(seed, merged, dtype, weight[list(rows.ids)], rows.ids, counts=False)
        if (adapter := self._adapted.get(name)) is not None:
            merged = adapter.merge(weight, self.read_saved(adapter.a), self.read_saved(adapter.b))
            return rounder.round(seed, merged, dtype, weight)
        if name in self._trained:
            initial, indices = read_initial(self.weights, name, weight.shape)
            return rounder.round(
                seed, weight, dtype, initial, indices, counts=self._trained[name] in self.trainable
            )
        return weight

    def _read_base(self, name: str) -> torch.Tensor:
        weight = self.weights.read(name)
        assert weight is not None, name
        return weight.to(self._casts.get(name, weight.dtype)).to(weight.dtype)

    def stored_parts(
        self, group: TensorGroup, outlines: StateDict, rounder: Rounder, dtype: torch.dtype
    ) -> Iterator[StateDict]:
        """Yield the tensors of `group` after training, with the keys and shapes that they have in `outlines`."""
        if group.target in self.frozen_projections and group.is_separable:
            yield from self.experts.stored_parts(group, outlines, rounder, dtype)
        else:
            yield self.weights.to_stored(
                group, {name: self.read(name, rounder, dtype) for name in group.names}
            )

    def adapter_metadata(self) -> dict[str, str]:
        """Return the safetensors metadata of an adapter, from which a later stage checks its base model."""
        base = {
            "base_fingerprint": self._base_fingerprint,
            "config": self.base.overrides,
            "expert_quantization": self.expert_quantization,
        }
        return {"format": "pt", "moe_fragment": json.dumps(base)}

    def describe(self, out: Path, *, adapter: bool = False) -> Exported:
        """Return a summary of this model's export: the path `out`, the training step and the model class.

        Set `adapter` if the export is a peft adapter instead of a full model. No files are written.
        """
        architecture = type(self.weights.model).__name__
        if self.base.is_multimodal:
            architecture = (self.base.config_json.get("architectures") or [architecture])[0]
        if not isinstance(self.base.config, FragmentMoeConfig):
            return Exported(out, self._step, architecture, adapter=adapter)
        has_code = not adapter or "auto_map" in self.base.config_json
        return Exported(
            out,
            self._step,
            architecture,
            needs_moe_fragment=not has_code,
            needs_remote_code=has_code,
            why="the base is a FragmentMoe model",
            adapter=adapter,
        )


def _open_headers(base: Pretrained) -> StoredWeights:
    """Open the base model without downloading its weights, if its headers describe it fully."""
    with suppress(HeadersUnavailableError):
        weights = base.check_weights()
        # If both of two tied matrices are stored, only their values tell whether they are copies.
        if weights.tied or not getattr(base.config, "tie_word_embeddings", False):
            return weights
    return base.open_weights()


def _check_ties(weights: StoredWeights, names: Set[str]) -> None:
    """Refuse a model with separate tensors under `names` that the base model ties."""
    for aliases in weights.tied.values():
        if len(separate := sorted(names & set(aliases))) > 1:
            raise CheckpointError(
                f"the trained model has separate weights {join_names(separate)}, which its configuration ties; "
                "set model.config.tie_word_embeddings = False in the script, and start a new run"
            )


def _expert_projections(model: torch.nn.Module) -> set[str]:
    return {
        f"{layer.name}.{attribute}"
        for layer in expert_layers(model, may_have_none=True)
        for attribute, _ in layer.stacked()
        if attribute in PROJECTIONS
    }


def write_finetuned(
    model: FineTunedModel, out: Path, dtype: torch.dtype | None, rounder: Rounder
) -> Exported:
    """Write the fine-tuned model's weights and `config.json` to the directory `out`.

    If `dtype` is None, each tensor keeps its dtype from the pretrained checkpoint.
    """
    base, weights = model.base, model.weights
    changed = [group for group in weights.groups if any(map(model.is_changed, group.names))]
    replaced = {key for group in changed for key in group.keys}
    cut = {key for key in base.tensors if base.is_cut(key)}
    copied = [key for key in weights.tensors if key not in replaced]
    names = {key: group.target for group in weights.groups for key in group.keys}

    def dtype_of(key: str) -> torch.dtype:
        stored = weights.tensors[key].dtype
        if dtype is None or not stored.is_floating_point:
            return stored
        return torch.float32 if stays_in_fp32(weights.model, names.get(key, key)) else dtype

    outlines = {
        key: torch.empty(weights.tensors[key].shape, dtype=dtype_of(key), device="meta") for key in copied
    }
    state = weights.model.state_dict()
    for group in changed:
        for key, outline in weights.to_stored(group, {name: state[name] for name in group.names}).items():
            outlines[key] = torch.empty(outline.shape, dtype=dtype_of(group.keys[0]), device="meta")

    def parts() -> Iterator[StateDict]:
        for group in changed:
            yield from model.stored_parts(group, outlines, rounder, dtype_of(group.keys[0]))
        for key in copied:
            yield {key: weights.tensors[key].read()}

    write_weights(outlines, parts(), out)
    content = dict(base.config_json)
    if getattr(base.config, "tie_word_embeddings", False) and not weights.tied:
        # The base stores two different matrices, and training used both.
        content["tie_word_embeddings"] = False
    if isinstance(base.config, FragmentMoeConfig):
        content |= write_model_code(out)
    write_config(content, dtype or base.dtype, out)
    exported = model.describe(out)
    if cut:
        exported.left_out.append(
            f"{len(cut)} tensors of the layers that model.config.num_hidden_layers removed, such as {min(cut)}"
        )
    if base.quantization:
        exported.left_out.append(
            f"quantization_config ({base.quantization['quant_method']}) and its scales; all weights are dequantized"
        )
    if dtype is not None and dtype.itemsize > base.dtype.itemsize:
        exported.warnings.append(
            f"the export is in {dtype} but the base model in {base.dtype}; --dtype auto keeps the smaller dtype"
        )
    return exported
