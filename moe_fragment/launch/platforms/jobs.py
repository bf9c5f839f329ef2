"""`moe-fragment jobs`: write a job file for each cluster, and list the commands that start them."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from moe_fragment.launch.platforms.deployment import (
    Deployment,
    Platform,
)
from moe_fragment.launch.platforms.documents import dump_documents, mapping_at
from moe_fragment.launch.platforms.kubernetes import build_manifest, secret_name
from moe_fragment.launch.platforms.problems import find_problems
from moe_fragment.launch.platforms.skypilot import build_task
from moe_fragment.launch.platforms.source import find_checkout, pack_source
from moe_fragment.schema import ConfigError
from moe_fragment.settings.recipe import Recipe, load_config
from moe_fragment.topology import Cluster
from moe_fragment.topology.address import split_address
from moe_fragment.units import exact_duration

_RECIPE, _SOURCE = "resolved-recipe.yaml", "source.tar.gz"
DiskEstimator = Callable[[Recipe], Mapping[str, float]]
"""Returns the bytes of models and checkpoints by cluster. The caller provides it, because it needs torch."""


def write_jobs(
    recipe_path: Path,
    overrides: Sequence[str] = (),
    *,
    platform: Platform | None = None,
    image: str | None = None,
    source: Path | None = None,
    out: Path | None = None,
    estimate_disk_bytes: DiskEstimator | None = None,
) -> dict[str, Any]:
    """Write a SkyPilot task or Kubernetes manifest for each cluster that runs on one of these platforms.

    Args:
        recipe_path: a recipe, or a fleet config whose `script` is set.
        overrides: config changes of the form `section.field=value`.
        platform: for the clusters whose `start` names none. By default, the user runs `join` for those.
        image: the container image of the Kubernetes clusters whose `start` names none.
        source: the checkout that SkyPilot installs; by default, the one of this installation.
        out: the directory to write to; by default, `jobs/NAME`.
        estimate_disk_bytes: sizes the disks of the clusters that have no volume.

    Returns:
        `directory`, the names of the `secrets` that the jobs need, `warnings`, and the shell `commands` that start the
        run.

    Raises:
        ConfigError: the config or an option is invalid. Nothing is written then.
    """
    deployment = Deployment.of(load_config(recipe_path, overrides), platform)
    directory = out or Path("jobs", deployment.config.name)
    recipe, archive = directory / _RECIPE, directory / _SOURCE
    files, commands, clusters = {recipe: deployment.recipe}, [], deployment.config.fleet().clusters
    on_skypilot = [cluster for cluster in clusters if cluster.start and cluster.start.skypilot]
    on_kubernetes = [cluster for cluster in clusters if cluster.start and cluster.start.kubernetes]
    for option, value, users in (("--source", source, on_skypilot), ("--image", image, on_kubernetes)):
        if value is not None and not users:
            name = "SkyPilot" if users is on_skypilot else "Kubernetes"
            raise ConfigError(
                f"{option}: has no effect, because no cluster runs on {name}; remove the option"
            )
    stored_bytes, disk_warnings = _size_disks(deployment, estimate_disk_bytes)
    commands += _coordinator_commands(deployment)
    if on_kubernetes:
        literals = " ".join(f'--from-literal={name}="${{{name}:?}}"' for name in deployment.secrets)
        commands.append(f"kubectl create secret generic {secret_name(deployment)} {literals}")
    for cluster in clusters:
        size_bytes = stored_bytes.get(cluster.name, 0.0)
        if cluster in on_skypilot:
            path = directory / f"{cluster.name}.skypilot.yaml"
            files[path] = dump_documents([build_task(deployment, cluster, recipe, archive, size_bytes)])
            secrets = [word for name in deployment.secrets for word in ("--secret", name)]
            words = ["sky", "jobs", "launch", "--detach-run", *secrets, _argument(path)]
        elif cluster in on_kubernetes:
            path = directory / f"{cluster.name}.kubernetes.yaml"
            files[path] = dump_documents(build_manifest(deployment, cluster, image, size_bytes))
            words = ["kubectl", "apply", "-f", _argument(path)]
        else:
            words = ["moe-fragment", "join", _argument(recipe), *deployment.join_arguments(cluster)]
        commands.append(shlex.join(words) + ("" if cluster.is_on_platform else "  # on its first host"))
    checkout = find_checkout(source) if on_skypilot else None
    directory.mkdir(parents=True, exist_ok=True)
    for path, text in files.items():
        path.write_text(text, encoding="utf-8")
    if checkout is not None:
        pack_source(checkout, archive)
    return {
        "directory": str(directory),
        "secrets": deployment.secrets,
        "commands": commands,
        "warnings": [*find_problems(deployment), *disk_warnings],
    }


def _size_disks(deployment: Deployment, estimate: DiskEstimator | None) -> tuple[dict[str, float], list[str]]:
    """Return the bytes that each cluster stores on its nodes' disks, and a warning for each unknown size."""
    config = deployment.config
    fields = {cluster.name: _missing_disk_field(cluster) for cluster in config.fleet().clusters}
    unsized = [name for name, field in fields.items() if field]
    if not unsized or estimate is None:
        return {}, []
    reason = "a script builds the model"
    if isinstance(config, Recipe):
        try:
            sizes = estimate(config)
        except (ValueError, ImportError) as error:  # the model may exist only on the machines
            reason = str(error).partition("\n")[0]
        else:
            return {name: sizes[name] for name in unsized}, []
    return {}, [
        f"the disk of cluster {name} is not sized for the model and its checkpoints ({reason}); set {fields[name]}"
        for name in unsized
    ]


def _missing_disk_field(cluster: Cluster) -> str | None:
    """Return the field that sizes the cluster's disks, or None if the user has set it or provided a volume."""
    start = cluster.start
    if start is None or start.platform is None or start.platform.volume:
        return None
    prefix = f"topology.clusters.{cluster.name}.start"
    if start.skypilot is not None:
        resources = mapping_at(start.skypilot.task, "resources", f"{prefix}.skypilot.task")
        return None if "disk_size" in resources else "start.skypilot.task.resources.disk_size"
    assert start.kubernetes is not None
    resources = mapping_at(start.kubernetes.container, "resources", f"{prefix}.kubernetes.container")
    for kind in ("requests", "limits"):
        if "ephemeral-storage" in mapping_at(resources, kind, f"{prefix}.kubernetes.container.resources"):
            return None
    return "start.kubernetes.container.resources.requests.ephemeral-storage"


def _coordinator_commands(deployment: Deployment) -> list[str]:
    """Return the command that starts the fleet's coordinator, unless the fleet uses an object store."""
    config, topology = deployment.config, deployment.config.fleet()
    if topology.coordinator is None:
        return []
    host, port = split_address(topology.coordinator)
    words = ["moe-fragment", "coordinator", "--clusters", str(len(topology.names)), "--host", host]
    words += ["--port", str(port), "--heartbeat-timeout", exact_duration(config.fabric.heartbeat_timeout_s)]
    return [f"{shlex.join(words)}  # on that host"]


def _argument(path: Path) -> str:
    return f"./{path}" if str(path).startswith("-") else str(path)
