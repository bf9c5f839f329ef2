"""The sections of a fleet's configuration, and the values that follow from several of them."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Any

from pydantic import Field

from moe_fragment.placement import Placement, PlacementError, fail_over, place_experts
from moe_fragment.schema import (
    NAME,
    ConfigError,
)
from moe_fragment.settings.batch_shares import cluster_batches
from moe_fragment.settings.cross_cluster_pipeline import CrossClusterPipelineConfig
from moe_fragment.settings.deepspeed import (
    DEFAULT_DEEPSPEED,
    DeepSpeedConfig,
    normalize,
    pipeline_stages,
    tensor_parallel_size,
)
from moe_fragment.settings.deepspeed_auto import resolve_config, written_config
from moe_fragment.settings.experts import ExpertsConfig, PlacementConfig
from moe_fragment.settings.fabric import FabricConfig
from moe_fragment.settings.mode import Mode, resolve_mode
from moe_fragment.settings.options import (
    ENGINE_OPTIONS,
    fleet_values,
)
from moe_fragment.settings.spelling import (
    RecipeSection,
)
from moe_fragment.settings.storage_paths import message_path
from moe_fragment.settings.sync import SyncConfig
from moe_fragment.settings.train import ScriptTrainConfig, TrainConfig
from moe_fragment.topology import Topology

DEFAULT_BACKUP_FRACTION = 0.1
_DEFAULT_REFRESH_STEPS = 10


class FleetSections(RecipeSection):
    """The fields of `FleetConfig`. Each section validates its own fields."""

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

    @property
    def cross_cluster_pipeline(self) -> CrossClusterPipelineConfig | None:
        """The section for pipeline parallelism across clusters, or None if every cluster has all layers."""
        return self.chain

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
        return pipeline_stages(self.unresolved_engine(cluster))

    def tensor_parallel_size(self, cluster: str) -> int:
        """Return the number of ranks per tensor-parallel group of a cluster; 1 means no tensor parallelism."""
        return tensor_parallel_size(self.unresolved_engine(cluster))

    def deepspeed_config(self, cluster: str, hidden_size: int | None = None) -> dict[str, Any]:
        """Return a cluster's DeepSpeed configuration with its `auto` values resolved."""
        return resolve_config(self.deepspeed_or_default, cluster, self.fleet, hidden_size).config

    def deepspeed_notes(self, clusters: Sequence[str], hidden_size: int) -> list[str]:
        """Return messages that describe automatic changes to the user's DeepSpeed configuration.

        The configuration is resolved for each of `clusters`. A message that applies to several clusters appears once.
        """
        resolved = [
            resolve_config(self.deepspeed_or_default, name, self.fleet, hidden_size) for name in clusters
        ]
        return list(dict.fromkeys(note for result in resolved for note in result.notes))

    def unresolved_engine(self, cluster: str) -> dict[str, Any]:
        """Return a cluster's DeepSpeed configuration with its `auto` values, which saves parsing the topology."""
        return normalize(written_config(self.deepspeed_or_default, cluster))

    @property
    def deepspeed_or_default(self) -> DeepSpeedConfig:
        """The `deepspeed` section, or the default if it is not given."""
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
    def given_local_shares(self) -> dict[str, list[float]]:
        """The proportions that `experts.expert_parallel` lists, by cluster."""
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
        return [1.0] * width if self.experts.expert_parallel is True else self.given_local_shares.get(cluster)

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
            share = DEFAULT_BACKUP_FRACTION if by_default else 0.0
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
