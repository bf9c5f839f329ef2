"""Supplies the experts of a cluster that left before it had saved them. The fleet trained on their initial weights."""

from __future__ import annotations

from collections.abc import Sequence
from copy import deepcopy
from functools import cached_property
from pathlib import Path

import torch
from transformers import AutoConfig, AutoModelForCausalLM

from moe_fragment.checkpoint.format import CheckpointError, Manifest
from moe_fragment.export.errors import BASE_OPTION, MissingBaseError
from moe_fragment.export.script_runs import canonical_name, is_script_run
from moe_fragment.launch.platforms.upload_paths import original_path
from moe_fragment.models.initial_adapter.mapping import MappedAdapter
from moe_fragment.models.initial_experts import InitialExperts
from moe_fragment.models.lora import initial_factor
from moe_fragment.models.meta_init import DeferredInit, DeferredWeights
from moe_fragment.models.pretrained.adapter import StoredAdapter
from moe_fragment.models.pretrained.loading import Pretrained
from moe_fragment.prose import join_names
from moe_fragment.schema import ConfigError, load_yaml
from moe_fragment.settings.model import ModelConfig


class UnsavedExperts:
    """Reads initial expert weights from the `base` model, or else repeats the recipe's seeded initialization."""

    def __init__(self, manifest: Manifest, base: Pretrained | None, cluster_directory: Path) -> None:
        self._manifest = manifest
        self._base = base
        self._directory = cluster_directory

    def read(self, name: str, experts: Sequence[int], shape: Sequence[int]) -> torch.Tensor:
        """Return the stacked initial values of the parameter `name` for `experts`, each of `shape`."""
        if "lora_" not in name:
            return self._initial.read(canonical_name(name), experts)
        weight, _, factor = name.rpartition("_lora_")
        if self._initial_adapter is not None:
            a, b = self._initial_adapter.read_factors(weight)
            return (a if factor == "A" else b)[list(experts)]
        # B = 0 changes nothing. A is random, because a later stage could not train two factors that are both zero.
        return initial_factor(name, [max(experts) + 1, *shape], seed=0)[list(experts)]

    @cached_property
    def _initial_adapter(self) -> MappedAdapter | None:
        record = self._manifest.base.initial_adapter if self._manifest.base else None
        if record is None:
            return None
        assert self._base is not None
        try:
            stored = StoredAdapter(original_path(record.name), record.revision)
            if stored.fingerprint != record.fingerprint:
                raise stored.error("has changed since")
        except ConfigError as error:
            raise MissingBaseError(
                f"cluster {join_names(self._manifest.absent)} never saved its experts, so the export needs the "
                f"adapter that the run started from ({error}). Restore it, or resume the run with all clusters"
            ) from None
        with torch.device("meta"):
            model = AutoModelForCausalLM.from_config(deepcopy(self._base.config))
        return MappedAdapter(stored, model, multimodal=self._base.is_multimodal)

    @cached_property
    def _initial(self) -> InitialExperts:
        if self._base is not None:
            weights = self._base.open_weights()
            return InitialExperts(weights.model, weights, is_pretrained=True, keep=False)
        if self._manifest.model.get("_name_or_path") or is_script_run(self._directory):
            raise CheckpointError(
                f"cluster {join_names(self._manifest.absent)} never saved its experts, and their initial weights "
                f"are not available. Pass the model that training started from {BASE_OPTION}, or resume the run with "
                "all clusters"
            )
        settings = ModelConfig.model_validate(load_yaml(self._directory / "recipe.yaml").get("model", {}))
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(settings.seed)
            with DeferredInit() as deferred:
                config = AutoConfig.for_model(**self._manifest.model)
                model = AutoModelForCausalLM.from_config(config, dtype=torch.float32)
        return InitialExperts(model, DeferredWeights(model, deferred), is_pretrained=False)
