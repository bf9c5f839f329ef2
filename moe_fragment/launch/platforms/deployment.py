"""Turn a run's configuration into one that SkyPilot and Kubernetes machines can use, and find what they would lack."""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

from moe_fragment.coordination import SECRET
from moe_fragment.coordination.object_store.drivers import storage_extras
from moe_fragment.schema import ConfigError, dump_yaml, parse_yaml
from moe_fragment.settings.data import BYTES, path_exists
from moe_fragment.settings.fleet import FleetConfig
from moe_fragment.settings.recipe import Recipe
from moe_fragment.topology import Cluster
from moe_fragment.topology.address import GATEWAY_PORT
from moe_fragment.units import whole_gib

Platform = Literal["skypilot", "kubernetes"]
VOLUME_PATH = "/mnt/runs"
"""Where a cluster's `volume` is mounted. It replaces the recipe's `out`."""
CACHE_PATH = f"{VOLUME_PATH}/.cache"
"""`XDG_CACHE_HOME` of a cluster with a volume, so that downloads and tokenized data outlast a machine."""
_SCRATCH_GIB = 10
"""Disk space for logs, compiled kernels and a small dataset."""
_DISK_MARGIN = 1.1
CPUS_PER_RANK, MEMORY_GIB_PER_RANK = 1, 4
"""The default resource request. It is a minimum that fits small machines, and no limit."""
MAX_RESTARTS = 3
"""Restarts after failures other than preemptions. A cluster whose peers never come must not be billed forever."""
EXIT_S = 5
"""Time beyond the grace period for `join` itself to exit."""
_S3_KEYS = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")
_S3_OPTIONS = ("AWS_SESSION_TOKEN", "AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3", "AWS_DEFAULT_REGION")
_AZURE_OPTIONS = (
    "AZURE_STORAGE_CONNECTION_STRING",
    "AZURE_STORAGE_ACCOUNT_NAME",
    "AZURE_STORAGE_ACCOUNT_KEY",
    "AZURE_STORAGE_SAS_TOKEN",
    "AZURE_STORAGE_TENANT_ID",
    "AZURE_STORAGE_CLIENT_ID",
    "AZURE_STORAGE_CLIENT_SECRET",
)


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
    def of(config: FleetConfig, platform: Platform | None) -> Deployment:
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
        if config.object_store_path is None and topology.coordinator is None:
            raise ConfigError(
                "the clusters cannot find each other; set fabric.object_store to a bucket, or topology.coordinator "
                "to the HOST:PORT of a `moe-fragment coordinator` that they all reach"
            )
        fields = parse_yaml(config.dump())
        clusters = [_on_platform(cluster, platform) for cluster in topology.clusters]
        fields["topology"] = {**topology.to_dict(), "clusters": clusters}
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
    def secrets(self) -> list[str]:
        """The names of the environment variables to pass as secrets: the required ones, and optional ones set here."""
        required, optional = [SECRET], ["HF_TOKEN"]
        if "s3" in self.extras:
            required += _S3_KEYS
            optional = [*_S3_OPTIONS, *optional]
        if "azure" in self.extras:
            optional = [*_AZURE_OPTIONS, *optional]
        if "wandb" in self.extras:
            required.append("WANDB_API_KEY")
        return [*required, *(name for name in optional if os.environ.get(name))]

    @property
    def extras(self) -> list[str]:
        """The optional dependencies of the package that the run needs."""
        train = self.config.train
        used = {
            "tensorboard": train.tensorboard,
            "wandb": train.trackers.wandb is not None,
            "prometheus": train.trackers.prometheus is not None,
        }
        return storage_extras(self.recipe) + [name for name, is_used in used.items() if is_used]

    def join_arguments(self, cluster: Cluster, out: str | None = None) -> list[str]:
        """Return the arguments that follow `moe-fragment join RECIPE`. `out` replaces the recipe's field."""
        return [
            cluster.name,
            *([f"out={out}"] if out else []),
            *([f"--script={self.script}"] if self.script else []),
        ]

    def gateway_ports(self, cluster: Cluster) -> range:
        """Return the TCP ports at which other clusters connect to this one."""
        topology, first = self.config.fleet(), cluster.port or GATEWAY_PORT
        is_direct = self.config.object_store_path is None and len(topology.names) > 1
        return range(first, first + (topology.num_rails if is_direct else 0))

    def local_files(self, cluster: Cluster) -> list[str]:
        """Return the paths and globs that the cluster reads and that exist on this machine."""
        config, paths = self.config, []
        if isinstance(config, Recipe):
            data = config.data
            paths += [config.model.pretrained, data.chat_template and data.resolve(data.chat_template)]
            paths += [] if data.tokenizer == BYTES else [data.tokenizer]
            for name, readers in config.data_readers().items():
                if cluster.name in readers:
                    paths += [
                        *data.paths(name, cluster.name).values(),
                        *(data.data_files(name, cluster.name) or ()),
                    ]
        found = {path for path in paths if path and path_exists(path)}
        return sorted(found | ({self.script} if self.script else set()))

    def written_directories(self, cluster: Cluster) -> list[str]:
        """Return the directories of the recipe to which the cluster writes."""
        config, task = self.config, cluster.start.skypilot if cluster.start else None
        cache = config.data.cache_dir if isinstance(config, Recipe) else None
        out = config.out if task and not task.volume else None  # otherwise `VOLUME_PATH` replaces it
        return [path for path in (out, cache) if path]


def disk_gib(stored_bytes: float) -> int:
    """Return the disk space to request for a node that stores `stored_bytes` of models and checkpoints."""
    return _SCRATCH_GIB + whole_gib(_DISK_MARGIN * stored_bytes)


def is_in_working_directory(path: str) -> bool:
    """Return whether `path` leads to the same file in a copy of the working directory."""
    return not os.path.isabs(os.path.expanduser(path)) and Path(os.path.normpath(path)).parts[:1] != ("..",)


def _portable(path: str) -> str:
    """Make an absolute path relative if it is inside the working directory."""
    relative = os.path.relpath(path)
    return relative if os.path.isabs(path) and is_in_working_directory(relative) else path


def _on_platform(cluster: Cluster, platform: Platform | None) -> dict[str, Any]:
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
