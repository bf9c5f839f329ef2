"""The configuration of a fleet: every setting that is independent of the model and the data.

A user's training script runs with a plain `FleetConfig`; `Recipe` extends it for the built-in trainer. Each section
validates its own fields. This module rejects combinations of sections before any process starts.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any, ClassVar, Self

from pydantic import Field, PrivateAttr, ValidationError, field_validator, model_validator

from moe_fragment.catalog.parts import short_hash
from moe_fragment.placement import Placement, PlacementError, fail_over, place_experts
from moe_fragment.schema import (
    NAME,
    ConfigError,
    FieldError,
    dump_yaml,
    load_yaml,
    locate,
    parse_yaml,
)
from moe_fragment.settings.batch_shares import cluster_batches
from moe_fragment.settings.cross_cluster_pipeline import CrossClusterPipelineConfig, reject_unused_fields
from moe_fragment.settings.deepspeed import (
    DEFAULT_DEEPSPEED,
    DeepSpeedConfig,
    engine_values,
    is_bf16,
    normalize,
    pipeline_stages,
    tensor_parallel_size,
)
from moe_fragment.settings.deepspeed_auto import resolve_config, written_config
from moe_fragment.settings.engine_checks import (
    check_cross_cluster_partition,
    check_group_sizes,
    check_same_precision,
    check_same_stages,
    check_written_configs,
)
from moe_fragment.settings.experts import ExpertsConfig, PlacementConfig
from moe_fragment.settings.fabric import FabricConfig
from moe_fragment.settings.files import read_recipe
from moe_fragment.settings.fingerprint import hash_facts
from moe_fragment.settings.mode import Mode, resolve_mode
from moe_fragment.settings.option_rules import find_conflict
from moe_fragment.settings.options import (
    ENGINE_OPTIONS,
    EXPERT_PARALLEL,
    Values,
    fleet_values,
)
from moe_fragment.settings.overlap import choose_overlap
from moe_fragment.settings.script import reject_trainer_fields
from moe_fragment.settings.section_checks import check_cluster_names, check_fabric, check_retirement
from moe_fragment.settings.spelling import (
    VALUES,
    RecipeSection,
    path_as_written,
    standard_path,
    to_legacy,
    to_standard,
)
from moe_fragment.settings.storage_paths import check_no_overlap, message_path
from moe_fragment.settings.sync import SyncConfig
from moe_fragment.settings.train import ScriptTrainConfig, TrainConfig
from moe_fragment.shipped import find
from moe_fragment.topology import Topology

_DEFAULT_BACKUP_FRACTION = 0.1
_DEFAULT_REFRESH_STEPS = 10


class FleetConfig(RecipeSection):
    """The validated settings of a run across clusters. Create it with `load` or `from_dict`."""

    name: str = Field(pattern=NAME)
    """Name of the run. The run directory is `out`/`name`."""
    out: str = "runs"
    """Parent directory of run directories, on each cluster's own file system."""
    script: str | None = Field(default=None, min_length=1)
    """Python file that every rank runs instead of the built-in trainer, relative to the configuration file."""
    script_args: list[str] = Field(default_factory=list)
    """Command-line arguments of `script`."""
    topology: dict[str, Any]
    """The clusters and their links: a mapping, the path of a topology file, or the name of a shipped topology."""
    placement: PlacementConfig = PlacementConfig()
    experts: ExpertsConfig = ExpertsConfig()
    sync: SyncConfig = SyncConfig()
    chain: CrossClusterPipelineConfig | None = None
    fabric: FabricConfig = FabricConfig()
    train: TrainConfig = ScriptTrainConfig()
    deepspeed: DeepSpeedConfig | None = None

    _written: dict[str, Any] = PrivateAttr(default_factory=dict)
    _site_specific: ClassVar[dict[str, Any]] = {
        **dict.fromkeys(("out", "script", "script_args"), True),
        "train": {"tensorboard", "trackers"},
        "placement": {"adopted"},
        "fabric": {"through", "start_timeout_s"},
    }

    @property
    def cross_cluster_pipeline(self) -> CrossClusterPipelineConfig | None:
        """The section for pipeline parallelism across clusters, or None if every cluster has all layers."""
        return self.chain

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
            path, message = error.field, error.message
        path = standard_path(path)
        if (written := path_as_written(data, path)) != path:
            message += f" (given as {written})"
        raise ConfigError(": ".join(filter(None, (where, path, message))))

    def _finalize(self, topology: Topology) -> Self:
        """Check that the settings are consistent with each other and with `topology`, and return the configuration."""
        if self.script_args and self.script is None:
            raise FieldError("script_args", "has no effect without script; set script, or remove script_args")
        shares = self.train.shares if isinstance(self.train.shares, dict) else {}
        check_cluster_names("train.shares", shares, topology)
        if self.train.early_stopping_patience and self.sync.is_asynchronous:
            raise FieldError(
                "train.early_stopping_patience",
                "asynchronous clusters have no common step at which to stop; remove it and export the best step "
                "afterwards, or set sync.strategy: diloco",
            )
        self._check_layout(topology)
        check_fabric(self.fabric, topology)
        if self.remote_storage_path is not None:
            others = {"out": str(self.run_directory), "fabric.object_store": self.object_store_path}
            check_no_overlap(self.remote_storage_path, others)
        check_retirement(self.placement, topology, self.fixed_clusters_reason)
        return self._apply_batch_size(topology)

    def _apply_batch_size(self, topology: Topology) -> Self:
        """Check and resolve the settings that depend on the batch size, which a script provides only in `prepare`."""
        shares = self.train.shares if isinstance(self.train.shares, dict) else {}
        batches: Sequence[float] = self.batches(topology)
        if not self.train.global_batch_size:  # A script has not provided its batch size yet.
            batches = [shares.get(name, 1) for name in topology.names]
        if not self.mode.uses_remote_experts and not self.sync.is_gradient and 0 in batches:
            raise FieldError(
                "train.shares",
                f"cluster {topology.names[batches.index(0)]} gets 0 sequences per step. That leaves it no work, "
                f"because with experts.exchange: {self.experts.exchange} a cluster computes only its own sequences. "
                "Raise its share of the batch or the global batch size",
            )
        if self.train.overlap == "auto" and self.train.global_batch_size and len(topology.names) > 1:
            return self._with_automatic_overlap(topology)
        return self

    def _with_automatic_overlap(self, topology: Topology) -> Self:
        """Return a copy with the settings that `train.overlap: auto` chooses, except for those that the user set."""
        micro_batches = self.train.gradient_accumulation_steps
        sizes = [
            batch * self.stages_of(name) * self.tensor_parallel_size(name) // (ranks * micro_batches)
            for name, batch, ranks in zip(topology.names, self.batches(topology), topology.sizes, strict=True)
            if batch
        ]
        clusters = self._option_values(topology).values()
        chosen = choose_overlap(clusters, micro_batches=micro_batches, micro_batch_size=min(sizes))
        config = self
        for setting, value in chosen.items():
            name, field = setting.split(".")
            section = getattr(config, name)
            if not section.is_set(field):
                config = config.model_copy(update={name: section.model_copy(update={field: value})})
        return config

    def _check_layout(self, topology: Topology) -> None:
        section = self._deepspeed_or_default
        check_cluster_names("deepspeed.clusters", section.clusters, topology)
        check_cluster_names("experts.expert_parallel", self._local_shares, topology)
        check_cluster_names("cross_cluster_pipeline.layers", self.given_layers or {}, topology)
        check_written_configs(section, topology, for_script=self.script is not None)
        engines = {name: resolve_config(section, name, lambda: topology).config for name in topology.names}
        check_group_sizes(engines, topology, self._local_shares)
        check_same_precision(engines)
        self._check_options(topology)
        if self.mode.replicates_trunk:
            check_same_stages(engines, topology.num_rails)
            return
        reject_unused_fields(self.placement, self.experts, self.sync)
        check_cross_cluster_partition(self.given_layers, engines)
        if self.train.profile_only:
            raise FieldError(
                "cross_cluster_pipeline",
                "profiling needs the whole model on each cluster; remove cross_cluster_pipeline while you run "
                "`moe-fragment profile`",
            )

    def _check_options(self, topology: Topology) -> None:
        for cluster, values in self._option_values(topology).items():
            if conflict := find_conflict(values, cluster):
                error = FieldError(conflict.option.setting, conflict.message)
                raise FieldError("deepspeed", str(error)) if conflict.option.in_deepspeed else error

    def _option_values(self, topology: Topology) -> dict[str, Values]:
        """Return the settings that the option rules refer to, by cluster."""
        shared = fleet_values(self)
        return {
            name: {
                **shared,
                **engine_values(self._unresolved_engine(name)),
                EXPERT_PARALLEL.key: self.local_shares(topology, name),
            }
            for name in topology.names
        }

    @property
    def fixed_clusters_reason(self) -> str:
        """Why this run cannot change its list of clusters, or an empty string if it can."""
        if self.mode.partition_unit == "layers":
            return "a cross-cluster pipeline cannot change its clusters"
        if self.sync.is_asynchronous:
            return f"an asynchronous run (sync.strategy: {self.sync.strategy}) has no common step to change clusters at"
        return "steps before a topology change cannot be replayed" if self.train.replay is not None else ""

    @property
    def mode(self) -> Mode:
        """What the settings imply for the work of each cluster."""
        return resolve_mode(self.experts, self.cross_cluster_pipeline)

    @property
    def stages(self) -> int:
        """The number of pipeline stages inside each cluster.

        In a cross-cluster pipeline the number may differ between clusters, so use `stages_of` there.
        """
        return self.stages_of(self.fleet().names[0])

    def stages_of(self, cluster: str) -> int:
        """Return the number of pipeline stages inside a cluster; 1 means no pipeline."""
        return pipeline_stages(self._unresolved_engine(cluster))

    def tensor_parallel_size(self, cluster: str) -> int:
        """Return the number of ranks per tensor-parallel group of a cluster; 1 means no tensor parallelism."""
        return tensor_parallel_size(self._unresolved_engine(cluster))

    def deepspeed_config(self, cluster: str, hidden_size: int | None = None) -> dict[str, Any]:
        """Return a cluster's DeepSpeed configuration with its `auto` values resolved."""
        return resolve_config(self._deepspeed_or_default, cluster, self.fleet, hidden_size).config

    def deepspeed_notes(self, clusters: Sequence[str], hidden_size: int) -> list[str]:
        """Return messages that describe automatic changes to the user's DeepSpeed configuration.

        The configuration is resolved for each of `clusters`. A message that applies to several clusters appears once.
        """
        resolved = [
            resolve_config(self._deepspeed_or_default, name, self.fleet, hidden_size) for name in clusters
        ]
        return list(dict.fromkeys(note for result in resolved for note in result.notes))

    def _unresolved_engine(self, cluster: str) -> dict[str, Any]:
        # Resolving the precision would parse the whole topology.
        return normalize(written_config(self._deepspeed_or_default, cluster))

    @property
    def _deepspeed_or_default(self) -> DeepSpeedConfig:
        return self.deepspeed or DEFAULT_DEEPSPEED

    @property
    def engine_settings(self) -> list[str]:
        """The given settings that work only with a model from `FleetManager.build` on the built-in engine."""
        values = fleet_values(self)
        settings = [option.describe(values) for option in ENGINE_OPTIONS if option.is_on(values)]
        return settings if self.deepspeed is None else ["deepspeed", *settings]

    @property
    def given_layers(self) -> dict[str, int] | None:
        """The number of layers that the user assigned to each cluster of a cross-cluster pipeline.

        None if the `cross_cluster_pipeline.layers` setting gives no explicit counts.
        """
        pipeline = self.cross_cluster_pipeline
        return pipeline.layers if pipeline is not None and isinstance(pipeline.layers, dict) else None

    @property
    def run_directory(self) -> Path:
        """The directory `out`/`name`, with `~` expanded. Each cluster has a subdirectory in it."""
        return Path(self.out).expanduser() / self.name

    @property
    def object_store_path(self) -> str | None:
        """The run's location in the object store, or None if clusters connect to each other directly."""
        if self.fabric.object_store is None:
            return None
        return message_path(self.fabric.object_store, self.train.remote_storage, self.name)

    @property
    def remote_storage_path(self) -> str | None:
        """The run's folder in `train.remote_storage`, or None if nothing is uploaded, as in a profile or a replay."""
        if self.train.remote_storage is None or self.train.is_diagnostic:
            return None
        return f"{self.train.remote_storage.rstrip('/')}/{self.name}"

    @property
    def saves_independently(self) -> bool:
        """Whether each cluster saves on its own timer, so that the clusters' checkpoints have different steps."""
        return self.sync.is_asynchronous and self.train.checkpoints_by_time

    def fleet(self) -> Topology:
        """Parse and return the topology."""
        return Topology.from_dict(self.topology, where=self.name, within="topology")

    @property
    def _local_shares(self) -> dict[str, list[float]]:
        given = self.experts.expert_parallel
        return given if isinstance(given, dict) else {}

    def local_shares(self, topology: Topology, cluster: str) -> list[float] | None:
        """Return the proportions in which the ranks of `cluster` divide its experts among themselves.

        With pipeline parallelism, the list covers the ranks of one stage. Return None if the cluster does not use
        expert parallelism.
        """
        width = topology.sizes[topology.index(cluster)] // self.stages_of(cluster)
        if width == 1:
            return None
        return [1.0] * width if self.experts.expert_parallel is True else self._local_shares.get(cluster)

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
            return config._apply_batch_size(self.fleet())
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

    @property
    def min_clusters(self) -> int:
        """The minimum number of live clusters that training needs to continue."""
        return self.fabric.min_clusters or 1

    @property
    def replica_refresh_steps(self) -> int:
        """The number of steps between updates of a cluster's copies of other clusters' experts.

        Clusters keep these frozen copies only with the setting `experts.exchange: replicas`.
        """
        default = _DEFAULT_REFRESH_STEPS if self.sync.is_gradient else self.sync.every
        if self.sync.traits.overlaps_interval:
            default = max(default, _DEFAULT_REFRESH_STEPS)
        return self.experts.replica_refresh_every or default

    def backup_rates(self, cluster: str) -> dict[int, float]:
        """Return the bytes per second that `cluster` may use to back up its experts to each other cluster.

        Keys are cluster indices. The result is empty if backups are disabled.
        """
        topology = self.fleet()
        share = self.fabric.backup_bandwidth_fraction
        if share is None:
            by_default = not topology.is_local and self.fabric.object_store is None
            share = _DEFAULT_BACKUP_FRACTION if by_default else 0.0
        if not share:
            return {}
        return {
            topology.index(other): share * topology.link(cluster, other).bandwidth_bytes_per_s
            for other in topology.names
            if other != cluster
        }

    def batches(self, topology: Topology, reading: Collection[int] | None = None) -> tuple[int, ...]:
        """Return how many sequences of the global batch each cluster reads per step.

        `reading` lists the indices of the clusters that read data in this step (default: all). The other clusters get 0
        sequences. Their sequences are redistributed if `train.keep_global_batch_size` is set; otherwise the global
        batch shrinks. A cross-cluster pipeline ignores `reading`.

        Raises:
            ValueError: `train.shares` omits a cluster, or all shares are zero.
        """
        return cluster_batches(self.train, topology, reading if self.mode.splits_batch else None)

    def place(
        self, topology: Topology, *, num_experts: int, layers: Sequence[int], top_k: int | None = None
    ) -> Placement:
        """Assign the model's experts to clusters.

        Args:
            layers: the indices of the MoE layers.
            top_k: the number of experts chosen per token. If the settings keep tokens within their own cluster,
                each cluster must hold at least this many experts per layer. Pass None to skip this check.
                `transformers` models can skip it, because they ignore selected experts that are not local.

        Raises:
            ConfigError: the placement does not fit the model or the fleet.
        """
        try:
            placement = place_experts(
                topology,
                num_experts=num_experts,
                layers=layers,
                policy=self.placement.policy,
                capacities=self.placement.capacities,
                table=self.placement.table,
            )
            if self.placement.failed_over:
                placement = fail_over(placement, self.placement.failed_over)
        except PlacementError as error:
            raise ConfigError(f"placement.{error}") from None
        setting = self.experts.local_routing_setting
        if top_k is not None and setting is not None and (few := placement.top_k_error(top_k)):
            raise ConfigError(
                f"placement: {few}. With `{setting}`, some or all steps route tokens only within their own cluster, "
                f"so each cluster needs at least {top_k} experts per layer"
            )
        return placement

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
        except (ConfigError, FieldError):
            return False

    def dump_topology(self) -> str:
        """Return the topology as YAML."""
        return dump_yaml(self.fleet().to_dict())

    # Released names.
    adopting = with_failover  # type: ignore[pydantic-field]
    copy_rates = backup_rates  # type: ignore[pydantic-field]
    least_clusters = min_clusters  # type: ignore[pydantic-field]
    meeting_place = object_store_path  # type: ignore[pydantic-field]
