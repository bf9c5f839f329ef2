"""Turn a run's configuration into one that SkyPilot and Kubernetes machines can use."""

from __future__ import annotations

import os
import shlex
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from moe_fragment.coordination.object_store.drivers import storage_extras
from moe_fragment.launch.platforms.upload_paths import is_in_working_directory
from moe_fragment.planning.model_config import read_model_config
from moe_fragment.schema import ConfigError, dump_yaml, parse_yaml
from moe_fragment.settings import hybrid
from moe_fragment.settings.fleet import FleetConfig
from moe_fragment.settings.recipe import Recipe
from moe_fragment.settings.storage_paths import OBJECT_STORE_FOLDER
from moe_fragment.topology import Cluster, Topology
from moe_fragment.topology.address import GATEWAY_PORT
from moe_fragment.topology.platforms import PlatformName

VOLUME_PATH = "/mnt/runs"
"""Where a cluster's `volume` is mounted. It replaces the recipe's `out`."""
CACHE_PATH = f"{VOLUME_PATH}/.cache"
"""`XDG_CACHE_HOME` of a cluster with a volume, so that downloads and tokenized data outlast a machine."""
MAX_RESTARTS = 3
"""Restarts after failures other than preemptions. A cluster whose peers never come must not be billed forever."""
EXIT_S = 5
"""Time beyond the grace period for `join` itself to exit."""


@dataclass(frozen=True)
class Deployment:
    """A run whose clusters have been assigned to platforms.

    Relative paths start at the working directory: the current one here, and its copy on each machine.
    """

    config: FleetConfig
    """The validated configuration."""
    recipe: str
    """The configuration as self-contained YAML, without `script`."""
    script: str | None
    """The path of the training script on the machines."""

    @staticmethod
    def of(config: FleetConfig, platform: PlatformName | None) -> Deployment:
        """Move to `platform` every cluster for which the topology names none.

        Raises:
            ConfigError: the run cannot work on a platform.
        """
        topology = config.fleet()
        if platform is None and not any(cluster.is_on_platform for cluster in topology.clusters):
            raise ConfigError(
                "--platform: required, because no cluster in the topology has start.skypilot or start.kubernetes"
            )
        if config.fabric.emulate:
            raise ConfigError(
                "fabric.emulate: works on one machine only; add the override fabric.emulate=false"
            )
        has_rendezvous = config.object_store_path is not None or topology.coordinator is not None
        if len(topology.names) > 1 and not has_rendezvous:
            if not config.mode.replicates_trunk:
                raise ConfigError(
                    "the clusters cannot find each other, and a cross-cluster pipeline needs direct links; set "
                    "topology.coordinator to the HOST:PORT of a `moe-fragment coordinator` that they all reach"
                )
            raise ConfigError(
                "the clusters cannot find each other; to let them communicate through a bucket, add the overrides "
                f"`{shlex.join(_object_store_overrides(config))}`. For direct links, set topology.coordinator to "
                "the HOST:PORT of a `moe-fragment coordinator` that they all reach"
            )
        fields = parse_yaml(config.dump())
        fields["topology"] = move_to_platform(topology, platform).to_dict()
        fields["out"] = _portable(config.out)
        if isinstance(config, Recipe):
            directories = {"data_dir": config.data.data_dir, "cache_dir": config.data.cache_dir}
            for field, path in directories.items():
                if path is not None:
                    fields["data"][field] = _portable(path)
        moved = type(config).from_dict(fields)
        script = fields.pop("script", None)
        return Deployment(moved, dump_yaml(fields), script and _portable(script))

    @property
    def extras(self) -> list[str]:
        """The optional dependencies of the package that the run needs."""
        train = self.config.train
        used = {
            "tensorboard": train.tensorboard,
            "wandb": train.trackers.wandb is not None,
            "prometheus": train.trackers.prometheus is not None,
            "tiktoken": isinstance(self.config, Recipe) and self.config.data.trust_remote_code,
        }
        return storage_extras(self.recipe) + [name for name, is_used in used.items() if is_used]

    @cached_property
    def kernel_extras(self) -> list[str]:
        """The extras with the model's fast GPU kernels. A model that is not known here is assumed to need them."""
        if not isinstance(self.config, Recipe):
            return [hybrid.EXTRA]
        model = self.config.model
        if model.pretrained is None:
            return hybrid.kernel_extras({"model_type": model.architecture})
        try:
            return hybrid.kernel_extras(read_model_config(model.pretrained))
        except ConfigError:
            return [hybrid.EXTRA]

    def gateway_ports(self, cluster: Cluster) -> range:
        """Return the TCP ports at which other clusters connect to this one."""
        topology = self.config.fleet()
        first = cluster.port or GATEWAY_PORT
        is_direct = self.config.object_store_path is None and len(topology.names) > 1
        return range(first, first + (topology.num_rails if is_direct else 0))


def join_arguments(cluster: Cluster, script: str | None, out: str | None = None) -> list[str]:
    """Return the arguments that follow `moe-fragment join RECIPE`. `out` replaces the recipe's field."""
    return [cluster.name, *([f"out={out}"] if out else []), *([f"--script={script}"] if script else [])]


def platform_field(cluster: Cluster) -> str:
    """Return the name of the cluster's platform settings, for messages."""
    assert cluster.start is not None
    assert cluster.start.platform is not None
    return f"topology.clusters.{cluster.name}.start.{cluster.start.platform.key}"


def move_to_platform(topology: Topology, platform: PlatformName | None) -> Topology:
    """Return the topology with `platform` for every cluster that names none."""
    clusters = [_on_platform(cluster, platform) for cluster in topology.clusters]
    return Topology.from_dict({**topology.to_dict(), "clusters": clusters})


def _object_store_overrides(config: FleetConfig) -> list[str]:
    bucket = (config.train.remote_storage or "s3://BUCKET").rstrip("/")
    overrides = [f"fabric.object_store={bucket}/{OBJECT_STORE_FOLDER}"]
    if config.sync.is_gradient:
        overrides.append("sync.strategy=local_sgd")
    if config.mode.uses_remote_experts:
        overrides.append("experts.exchange=replicas")
    return overrides


def _portable(path: str) -> str:
    """Make an absolute path relative if it is inside the working directory."""
    relative = os.path.relpath(path)
    return relative if os.path.isabs(path) and is_in_working_directory(relative) else path


def _on_platform(cluster: Cluster, platform: PlatformName | None) -> dict[str, Any]:
    """Return the cluster's topology entry, with its own machines replaced by as many nodes of `platform`."""
    form = cluster.write()
    if platform is None or cluster.is_on_platform:
        return form
    nodes = len(cluster.hosts) or (cluster.start.nodes if cluster.start else 0)
    per_node = cluster.size // nodes if nodes else cluster.ranks_per_node or cluster.size
    if cluster.size % per_node or any(host.slots != per_node for host in cluster.hosts):
        raise ConfigError(
            f"topology: the machines of cluster {cluster.name} differ in size, but all nodes of a job run the "
            "same number of ranks; give every host the same slots, or set ranks_per_node to a divisor of processes"
        )
    machine_specific = ("hosts", "address", "inner_network", "outer_network", "advertised_address")
    dropped = machine_specific if not cluster.is_local else ("address",)
    form = {field: value for field, value in form.items() if field not in dropped}
    return {**form, "processes": cluster.size, "start": {platform: {"nodes": cluster.size // per_node}}}
