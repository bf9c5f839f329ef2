"""The configuration of a fleet: every setting that is independent of the model and the data.

A user's training script runs with a plain `FleetConfig`; `Recipe` extends it for the built-in trainer. This module
reads, copies, compares and writes a configuration. Its fields are in `fleet_sections.py`.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any, ClassVar, Self

from pydantic import PrivateAttr, ValidationError, field_validator, model_validator

from moe_fragment.catalog.parts import short_hash
from moe_fragment.schema import (
    ConfigError,
    FieldError,
    dump_yaml,
    load_yaml,
    locate,
    parse_yaml,
)
from moe_fragment.settings.deepspeed import (
    is_bf16,
)
from moe_fragment.settings.files import read_recipe
from moe_fragment.settings.fingerprint import hash_facts
from moe_fragment.settings.fleet_checks import apply_batch_size, check_sections
from moe_fragment.settings.fleet_sections import FleetSections
from moe_fragment.settings.script import reject_trainer_fields
from moe_fragment.settings.spelling import (
    VALUES,
    path_as_written,
    standard_path,
    to_legacy,
    to_standard,
)
from moe_fragment.settings.train import ScriptTrainConfig, TrainConfig
from moe_fragment.shipped import find
from moe_fragment.topology import Topology


class FleetConfig(FleetSections):
    """The validated settings of a run across clusters. Create it with `load` or `from_dict`."""

    _written: dict[str, Any] = PrivateAttr(default_factory=dict)
    _site_specific: ClassVar[dict[str, Any]] = {
        **dict.fromkeys(("out", "script", "script_args"), True),
        "train": {"tensorboard", "trackers"},
        "placement": {"adopted", "reset_experts"},
        "fabric": {"through", "start_timeout_s"},
    }

    @model_validator(mode="before")
    @classmethod
    def _prepare(cls, data: Any) -> Any:
        if isinstance(data, Mapping):
            reject_trainer_fields(to_standard(cls.normalize(data)))
        return data

    @field_validator("train", mode="before")
    @classmethod
    def _make_length_optional(cls, train: Any) -> Any:
        return (
            train
            if cls.model_fields["train"].is_required() or isinstance(train, TrainConfig)
            else ScriptTrainConfig.model_validate(train)
        )

    @classmethod
    def load(cls, path: str | Path, overrides: Sequence[str] = ()) -> Self:
        """Read and validate a configuration file.

        Args:
            path: a YAML file, or the name of a shipped recipe such as `demo`. Topology, placement, DeepSpeed and
                script paths in the file are relative to the file.
            overrides: `section.field=value` strings, with values in YAML and paths relative to the working directory.

        Raises:
            ConfigError: the configuration is invalid. The message names the file and the field.
        """
        file = find(path, "recipe")
        return cls._from_file(read_recipe(file, overrides), file, str(path))

    @classmethod
    def _from_file(cls, data: dict[str, Any], file: Path, where: str) -> Self:
        return cls.from_dict(data, where)

    @classmethod
    def from_dict(cls, data: Mapping[str, Any], where: str = "recipe") -> Self:
        """Build and validate a configuration from a dictionary.

        References to other files, such as a topology file, must already be replaced by their contents. `where` names
        the source of `data` and is used as the prefix of error messages.
        """
        try:
            config = cls(**data)
            normalized = cls.normalize(data)
            config._written = normalized if to_legacy(data) == data else to_standard(normalized)
            return config._finalize(Topology.from_dict(config.topology, where=where, within="topology"))
        except ValidationError as error:
            path, message = locate(error)
            for legacy, standard in VALUES.get(path, {}).items():
                message = message.replace(repr(legacy), repr(standard))
        except FieldError as error:
            path = error.field
            message = error.message
        path = standard_path(path)
        if (written := path_as_written(data, path)) != path:
            message += f" (given as {written})"
        raise ConfigError(": ".join(filter(None, (where, path, message))))

    def _finalize(self, topology: Topology) -> Self:
        """Check that the settings are consistent with each other and with `topology`, and return the configuration."""
        check_sections(self, topology)
        return apply_batch_size(self, topology)

    def with_steps(self, steps: int) -> Self:
        """Return a copy with `train.steps` set, for example to the number derived from `train.epochs`."""
        return self.model_copy(update={"train": self.train.model_copy(update={"steps": steps})})

    def with_schedule(
        self, *, steps: int, global_batch_size: int, gradient_accumulation_steps: int, max_grad_norm: float
    ) -> Self:
        """Return a copy with the values that were passed to `FleetManager.prepare`, and `train.overlap` resolved.

        Raises:
            ConfigError: the batch size does not suit the other settings.
        """
        schedule = {
            "steps": steps,
            "global_batch_size": global_batch_size,
            "gradient_accumulation_steps": gradient_accumulation_steps,
            "max_grad_norm": max_grad_norm,
        }
        config = self.model_copy(update={"train": self.train.model_copy(update=schedule)})
        try:
            return apply_batch_size(config, self.fleet())
        except FieldError as error:
            raise ConfigError(f"FleetManager.prepare: {error}") from None

    def with_failover(self, clusters: Collection[str]) -> Self:
        """Return a copy of the configuration that marks `clusters` as failed over.

        Their experts are reassigned to the remaining clusters. Any previous list of failed-over clusters is replaced.
        """
        failed_over = [name for name in self.fleet().names if name in clusters]
        return self.model_copy(
            update={"placement": self.placement.model_copy(update={"failed_over": failed_over})}
        )

    def facts(self) -> dict[str, Any]:
        """Return the settings that must be equal on all clusters.

        Keys have the form `"recipe <setting>"`, such as `"recipe train.steps"`. Renamed fields have their legacy
        spelling, which stored fingerprints depend on. The result omits:

        * Paths, addresses, metric trackers and the training script, which may differ between clusters.
        * The list of failed clusters whose experts were reassigned. A rejoining cluster gets this list from its peers.
        """
        topology = self.fleet()
        facts: dict[str, Any] = {}
        for section, value in self.model_dump(mode="json", exclude=self._site_specific).items():
            if isinstance(value, dict) and section != "topology":
                facts |= {f"recipe {section}.{field}": inner for field, inner in value.items()}
            else:
                facts[f"recipe {section}"] = value
        facts["recipe topology"] = [list(topology.names), list(topology.sizes), topology.num_rails]
        if self.deepspeed is None:
            del facts["recipe deepspeed"]  # Stored fingerprints of script runs do not include this key.
        else:
            # `auto` depends on the accelerators in each site's copy of the topology.
            facts["recipe deepspeed bf16.enabled"] = is_bf16(self.deepspeed_config(topology.names[0]))
        return facts

    def fingerprint(self) -> str:
        """Return a hash of the settings that must be equal on all clusters. The run's length follows a slash."""
        return hash_facts(self.facts())

    def script_fingerprint(self) -> str:
        """Return a hash of the training script and its arguments, or an empty string if there is no such file."""
        if self.script is None or not Path(self.script).is_file():
            return ""
        return short_hash([Path(self.script).read_bytes().hex(), self.script_args])

    def dump(self) -> str:
        """Return the user's settings as YAML, without filling in defaults.

        Overrides and the contents of referenced files are included. A configuration written entirely with legacy field
        names keeps those names. Any other configuration is written with the current field names.
        """
        return dump_yaml(self._written)

    def is_in(self, path: Path) -> bool:
        """Return whether the YAML file at `path` holds this configuration, ignoring formatting and field aliases."""
        try:
            return path.is_file() and to_standard(load_yaml(path)) == to_standard(parse_yaml(self.dump()))
        except ConfigError, FieldError:
            return False

    def dump_topology(self) -> str:
        """Return the topology as YAML."""
        return dump_yaml(self.fleet().to_dict())

    # Released names.
    adopting = with_failover  # type: ignore[pydantic-field]
    copy_rates = FleetSections.backup_rates  # type: ignore[pydantic-field]
    least_clusters = FleetSections.min_clusters  # type: ignore[pydantic-field]
    meeting_place = FleetSections.object_store_path  # type: ignore[pydantic-field]
