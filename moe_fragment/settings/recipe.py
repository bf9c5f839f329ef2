"""A recipe: the fleet configuration plus the model and data sections of the built-in trainer."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, ClassVar, Self

from pydantic import Field, ValidationInfo, field_validator, model_validator

from moe_fragment.prose import join_names
from moe_fragment.schema import (
    ConfigError,
    FieldError,
)
from moe_fragment.settings.batch_shares import split_batch as split_batch
from moe_fragment.settings.data import BYTES, HUB_OPTIONS, PATH_FIELDS, PREFERENCE, DataConfig
from moe_fragment.settings.deepspeed import (
    DeepSpeedConfig,
)
from moe_fragment.settings.files import read_recipe
from moe_fragment.settings.fleet import FleetConfig
from moe_fragment.settings.model import ModelConfig
from moe_fragment.settings.objectives import OBJECTIVES, ObjectiveSpec, default_objective
from moe_fragment.settings.option_rules import check_model_options
from moe_fragment.settings.train import TrainConfig
from moe_fragment.shipped import find
from moe_fragment.topology import Topology


class Recipe(FleetConfig):
    """The validated settings of a run of the built-in trainer. Create it with `load` or `from_dict`."""

    model: ModelConfig = ModelConfig()
    data: DataConfig = Field(default=DataConfig(), validate_default=True)
    train: TrainConfig
    deepspeed: DeepSpeedConfig

    _site_specific: ClassVar[dict[str, Any]] = {
        **FleetConfig._site_specific,
        "model": {"compile"},
        "data": {
            **dict.fromkeys(
                ("cache_dir", "data_dir", "tokenizer", "chat_template", "trust_remote_code"), True
            ),
            "domains": {"__all__": {*PATH_FIELDS, *HUB_OPTIONS}},
        },
    }

    @model_validator(mode="before")
    @classmethod
    def _prepare(cls, data: Any) -> Any:
        if isinstance(data, Mapping) and data.get("script") is not None:
            raise FieldError(
                "script",
                "this operation needs a recipe for the built-in trainer, but this recipe names a custom "
                "training script. Run the script with `moe-fragment launch` or `moe-fragment join`",
            )
        return data

    @field_validator("data", mode="before")
    @classmethod
    def _default_format(cls, data: Any, info: ValidationInfo) -> Any:
        """Read every dataset as pairs if the objective needs them."""
        train = info.data.get("train")
        if train is None or train.objective is None or not OBJECTIVES[train.objective].uses_pairs:
            return data
        if not isinstance(data, Mapping) or not isinstance(data.get("domains"), Mapping):
            return data
        domains = dict(data["domains"])
        for name, domain in domains.items():
            is_open = isinstance(domain, Mapping) and domain.get("format", "auto") == "auto"
            if is_open and domain.get("source", "builtin") != "builtin":
                domains[name] = {**domain, "format": PREFERENCE}
        return {**data, "domains": domains}

    @field_validator("data")
    @classmethod
    def _default_tokenizer(cls, data: DataConfig, info: ValidationInfo) -> DataConfig:
        model = info.data.get("model")
        if model is None or not model.pretrained or "tokenizer" in data.model_fields_set:
            return data
        return data.model_copy(update={"tokenizer": model.tokenizer_source})

    @classmethod
    def _from_file(cls, data: dict[str, Any], file: Path, where: str) -> Self:
        recipe = cls.from_dict(data, where)
        folder = str(file.parent.resolve())
        if recipe.data.data_dir is None and recipe._data_paths(folder) != recipe._data_paths(None):
            # The directory becomes part of the recipe, so that its copy in the run directory finds the data too.
            return cls.from_dict({**data, "data": {**data["data"], "data_dir": folder}}, where)
        return recipe

    def _data_paths(self, data_dir: str | None) -> list[Any]:
        data = self.data.model_copy(update={"data_dir": data_dir})
        paths = [
            (data.paths(name, cluster), data.data_files(name, cluster))
            for name, readers in self.data_readers().items()
            for cluster in readers
        ]
        return [*paths, data.chat_template and data.resolve(data.chat_template)]

    def _finalize(self, topology: Topology) -> Self:
        try:
            self._check_data(topology)
        except ConfigError as error:
            raise FieldError(*str(error).split(": ", 1)) from None
        self._check_objective()
        recipe = super()._finalize(topology)
        check_model_options(recipe, recipe.model)
        return recipe

    def _check_data(self, topology: Topology) -> None:
        readers, shares, replay = self.data_readers(), self.train.shares, self.train.replay
        for cluster, weights in self.data.mixture.items():
            if not weights and not (isinstance(shares, dict) and shares.get(cluster) == 0):
                raise ConfigError(
                    f"data.mixture.{cluster}: lists no dataset; add one, or set train.shares.{cluster}: 0"
                )
        for name, clusters in readers.items():
            if replay is not None and replay.rotate_clusters and len(clusters) < len(topology.names):
                raise FieldError(
                    "train.replay.rotate_clusters",
                    f"cannot rerun the step with micro-batches swapped between clusters: data.domains.{name} is "
                    f"available only on {join_names(clusters)}. Replay the step without swapping",
                )
        if self.data.has_corpora and self.sync.traits.asynchronous:
            raise FieldError(
                "sync.strategy",
                "asynchronous clusters cannot agree on what is left of a corpus; choose a synchronous strategy, or "
                "give the datasets `source: files`",
            )
        if self.train.epochs and self.data.streamed:
            raise ConfigError(
                f"train.epochs: data.domains.{self.data.streamed[0]} is streamed, so its size is unknown; set "
                "train.steps instead"
            )
        if self.model.pretrained and self.data.tokenizer == BYTES:
            raise FieldError(
                "data.tokenizer",
                "`bytes` cannot be used with model.pretrained; remove this field to use the model's tokenizer",
            )

    def _check_objective(self) -> None:
        objective = self.objective
        if objective.uses_pairs and not self.data.has_pairs:
            raise FieldError(
                "train.objective",
                f"{objective.name} needs chosen and rejected answers; list datasets with `format: preference` in "
                "data.domains",
            )
        if self.data.has_pairs and not objective.uses_pairs:
            raise FieldError(
                "train.objective",
                f"{objective.name} cannot train on datasets with `format: preference`. Remove this field to train "
                "with DPO. To train on the chosen answers, remove `format`, and map them in data.columns",
            )
        for other in OBJECTIVES.values():
            for name in other.field_names:
                is_given = getattr(self.train, name) != TrainConfig.model_fields[name].default
                if is_given and name not in objective.field_names:
                    raise FieldError(
                        f"train.{name}",
                        f"has no effect with the objective {objective.name}; set train.objective: {other.name}",
                    )

    @property
    def objective(self) -> ObjectiveSpec:
        """The objective that `train.objective` names, or that follows from the data."""
        if self.train.objective is None:
            return default_objective(has_pairs=self.data.has_pairs)
        return OBJECTIVES[self.train.objective]

    def facts(self) -> dict[str, Any]:
        """Return the settings that must be equal on all clusters. Naming the default objective changes nothing."""
        is_default = self.objective == default_objective(has_pairs=self.data.has_pairs)
        facts = super().facts() | {"recipe train.objective": None if is_default else self.objective.name}
        if self.data.initial_sequence_length is None:  # The records of stored runs lack this key.
            del facts["recipe data.initial_sequence_length"]
        return facts

    @property
    def fixed_clusters_reason(self) -> str:
        """Why this run cannot change its list of clusters, or an empty string if it can."""
        if streamed := self.data.streamed:
            return f"data.domains.{streamed[0]} is streamed, and dividing it among other clusters would repeat text"
        return super().fixed_clusters_reason

    def data_readers(self) -> dict[str, list[str]]:
        """Map each dataset to the clusters that load it. In a cross-cluster pipeline, all clusters load all data."""
        return self.data.readers(self.fleet().names, everywhere=not self.mode.splits_batch)


def load_config(path: str | Path, overrides: Sequence[str] = ()) -> FleetConfig:
    """Read a run's configuration file.

    Returns a `FleetConfig` if the file names a custom training script in its `script` field. Otherwise returns a
    `Recipe`, which also holds the settings of the built-in trainer.
    """
    file = find(path, "recipe")
    data = read_recipe(file, overrides)
    return (Recipe if data.get("script") is None else FleetConfig)._from_file(data, file, str(path))
