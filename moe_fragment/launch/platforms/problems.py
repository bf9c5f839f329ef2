"""Warn about settings that work on this machine, but would fail or lose work on SkyPilot or Kubernetes."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping

from moe_fragment.coordination import SECRET_FILE
from moe_fragment.coordination.network import is_loopback
from moe_fragment.launch.platforms.deployment import Deployment
from moe_fragment.launch.platforms.inputs import Inputs
from moe_fragment.launch.platforms.skypilot import uploads_working_directory
from moe_fragment.launch.platforms.upload_paths import is_in_working_directory
from moe_fragment.topology import Cluster
from moe_fragment.topology.address import split_address


def find_problems(deployment: Deployment, inputs: Mapping[str, Inputs]) -> Iterator[str]:
    """Yield a warning for each problem, with its fix."""
    config, topology = deployment.config, deployment.config.fleet()
    for cluster in topology.clusters:
        if cluster.is_on_platform:
            yield from _cluster_problems(deployment, cluster, inputs[cluster.name])
    for field, address in (
        ("fabric.object_store", config.fabric.through),
        ("train.remote_storage", config.train.remote_storage),
    ):
        if address is not None and "://" not in address.removeprefix("file://"):
            yield f"{field}: {address} is a directory, which all machines must mount; use a bucket"
    coordinator = topology.coordinator
    if coordinator is not None and is_loopback(split_address(coordinator)[0]):
        yield f"topology.coordinator: other machines cannot reach {coordinator}; give its public address"


def missing_file_system(cluster: Cluster) -> Iterator[str]:
    """Yield a message if the cluster has several SkyPilot nodes but no volume."""
    job = cluster.start.skypilot if cluster.start else None
    if job is not None and job.volume is None and job.nodes > 1:
        yield (
            f"the {job.nodes} nodes of cluster {cluster.name} cannot start without a shared file system; set "
            "start.skypilot.volume to a ReadWriteMany volume, or mount one at `out` in start.skypilot.task.setup"
        )


def _cluster_problems(deployment: Deployment, cluster: Cluster, inputs: Inputs) -> Iterator[str]:
    assert cluster.start is not None
    job = cluster.start.platform
    assert job is not None
    name, is_skypilot = cluster.name, cluster.start.skypilot is not None
    volume = f"start.{'skypilot' if is_skypilot else 'kubernetes'}.volume"
    if job.volume is None and deployment.config.train.remote_storage is None:
        yield (
            f"the checkpoints of cluster {name} are deleted with its machine, even after a complete run; set "
            f"train.remote_storage to a bucket, or {volume}"
        )
    yield from missing_file_system(cluster)
    written = deployment.written_directories(cluster)
    if fixed := [path for path in written if not is_in_working_directory(path) and not path.startswith("~")]:
        yield f"cluster {name} writes to {', '.join(fixed)}, which must be writable on its machines"
    if uploads_working_directory(cluster, inputs):
        earlier_run = str(deployment.config.run_directory)
        for kind, path in (("the secret", os.environ.get(SECRET_FILE)), ("an earlier run in", earlier_run)):
            if path and os.path.exists(path) and is_in_working_directory(os.path.relpath(path)):
                yield (
                    f"cluster {name} uploads the current directory, which contains {kind} {path}; move it, or "
                    "list it in .skyignore"
                )
