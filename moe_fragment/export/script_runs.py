"""Helpers for exporting a model that was trained by a user's own script.

Such runs need special handling. Their checkpoints do not name the pretrained model or list the frozen parameters.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from pathlib import Path
from typing import Any

import torch
from transformers import AutoConfig, AutoModelForCausalLM

from moe_fragment.checkpoint.consolidate import ConsolidatedModel
from moe_fragment.checkpoint.format import CheckpointError, Manifest
from moe_fragment.models.lora import Adapter, Adapters, base_name
from moe_fragment.models.pretrained.adapter import BASE_PRESERVING_INITS
from moe_fragment.prose import join_names
from moe_fragment.schema import ConfigError, load_yaml


def is_script_run(cluster_directory: Path) -> bool:
    """Return whether a run used a custom training script, in which case its saved config has no `model` section."""
    try:
        return "model" not in load_yaml(cluster_directory / "recipe.yaml")
    except ConfigError:
        return False


def canonical_name(name: str) -> str:
    """Normalize a parameter name saved from a PEFT model.

    `head.modules_to_save.NAME.weight` becomes `head.weight`. LoRA adapters are renamed to `default`, so
    `q.lora_A.NAME.weight` becomes `q.lora_A.default.weight`.
    """
    name = re.sub(r"\.modules_to_save\.[^.]+", "", name)
    return re.sub(r"(\.lora_[AB])\.[^.]+", r"\1.default", name)


def unsaved_parameters(manifest: Manifest, saved: Collection[str]) -> list[str]:
    """Return the names of the model's parameters that the checkpoints lack because they were frozen."""
    with torch.device("meta"):
        model = AutoModelForCausalLM.from_config(AutoConfig.for_model(**manifest.model))
    names = {base_name(canonical_name(name)) for name in saved}
    return [name for name, _ in model.named_parameters() if name not in names]


def restore_adapters(model: Any, manifest: Manifest) -> Adapters:
    """Recreate the LoRA layers of a user's training script in `model`, which is on the meta device.

    The result describes how to merge the LoRA weights into the base weights for export.

    Raises:
        CheckpointError: the script used a PEFT feature that export does not support, such as DoRA or several adapters.
    """
    import peft
    from peft.tuners import lora

    fields, *others = manifest.peft.values()
    if others or fields["peft_type"] != "LORA":
        raise _unsupported(
            f"several adapters ({join_names(manifest.peft)})"
            if others
            else f"a {fields['peft_type']} adapter"
        )
    # If the frozen weights are recorded, they are compared with the base model, whatever has changed them.
    if manifest.frozen is None and fields["init_lora_weights"] not in BASE_PRESERVING_INITS:
        raise _unsupported(
            f"init_lora_weights={fields['init_lora_weights']!r}, which changes the base weights"
        )
    for option in ("use_dora", "lora_bias", "layer_replication", "trainable_token_indices"):
        if fields.get(option):
            raise _unsupported(option)
    # Fully trained modules replace the base's tensors by name, so they need no wrapper.
    config = peft.LoraConfig.from_peft_type(**fields | {"modules_to_save": None, "init_lora_weights": True})
    tied = {name.rpartition(".")[0] for pair in model.all_tied_weights_keys.items() for name in pair}
    if any(name.endswith(tuple(fields["modules_to_save"] or ())) for name in tied):
        raise _unsupported("modules_to_save on tied embeddings")
    with torch.device("meta"):
        peft.inject_adapter_in_model(config, model, low_cpu_mem_usage=True)
    by_weight, shapes = {}, dict[str, torch.Size]()
    for path, wrapper in model.named_modules():
        if isinstance(wrapper, lora.LoraLayer):
            if not isinstance(wrapper, lora.Linear) or wrapper.lora_variant or path in tied:
                raise _unsupported(
                    f"an adapter on {path}, because export supports only plain LoRA on linear layers "
                    "without tied weights"
                )
            a, b = (f"{path}.lora_{factor}.default.weight" for factor in "AB")
            by_weight[f"{path}.weight"] = Adapter(a, b, wrapper.scaling["default"], path)
            shapes |= {name: model.get_parameter(name).shape for name in (a, b)}
    return Adapters(config, by_weight, shapes)


class MergedWeights:
    """Presents checkpoints that hold all weights of a peft model as a plain model, with its LoRA adapter merged."""

    def __init__(self, joined: ConsolidatedModel, manifest: Manifest) -> None:
        with torch.device("meta"):
            model = AutoModelForCausalLM.from_config(AutoConfig.for_model(**manifest.model))
        adapters = restore_adapters(model, manifest)
        self._joined = joined
        self._adapters = adapters.by_weight
        self._names = {base_name(canonical_name(name)): name for name in joined.outline}
        self.outline = {
            name: joined.outline[saved] for name, saved in self._names.items() if name not in adapters.shapes
        }

    def read(self, name: str) -> torch.Tensor:
        """Return a parameter or buffer of `outline`."""
        weight = self._joined.read(self._names[name])
        adapter = self._adapters.get(name)
        if adapter is None:
            return weight
        a, b = (self._joined.read(self._names[factor]) for factor in (adapter.a, adapter.b))
        return adapter.merge(weight, a, b)


def _unsupported(feature: str) -> CheckpointError:
    return CheckpointError(
        f"cannot export a peft model with {feature}. Call fleet.save_model() without merge=True after the training "
        "loop of your script instead, then launch the script again. Training resumes from the last checkpoint."
    )
