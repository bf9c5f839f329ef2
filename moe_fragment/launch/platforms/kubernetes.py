"""Build one cluster's Kubernetes manifest: its recipe, an Indexed Job with a pod per node, and a headless Service."""

from __future__ import annotations

import math
import signal
from typing import Any

from moe_fragment.coordination import SECRET
from moe_fragment.launch.nodes.identity import FIRST_NODE
from moe_fragment.launch.platforms.deployment import (
    CACHE_PATH,
    CPUS_PER_RANK,
    EXIT_S,
    MAX_RESTARTS,
    MEMORY_GIB_PER_RANK,
    VOLUME_PATH,
    Deployment,
    disk_gib,
)
from moe_fragment.launch.platforms.documents import mapping_at, merge, resource_name
from moe_fragment.launch.preemption import LEFT
from moe_fragment.launch.restart_policy import BAD_INPUT
from moe_fragment.planning.catalogue.accelerators import accelerators, find_accelerator
from moe_fragment.schema import ConfigError
from moe_fragment.topology import Cluster
from moe_fragment.topology.platforms import KubernetesJob

_CONTAINER, _RECIPE_DIRECTORY, _RECIPE = "join", "/etc/moe-fragment", "recipe.yaml"
_DEVICES = {"AMD": "amd.com/gpu", "Intel": "habana.ai/gaudi"}
"""The resource name of each vendor's device plugin, other than NVIDIA's."""
_GROUP = 1000
"""The group of the Dockerfile's user. Kubernetes adds it to any other user, and lets it write to the volume."""


def secret_name(deployment: Deployment) -> str:
    """Return the name of the Secret that the user creates for the run. Each of its keys becomes a variable."""
    return resource_name(deployment.config.name)


def build_manifest(
    deployment: Deployment, cluster: Cluster, image: str | None, stored_bytes: float = 0.0
) -> list[dict[str, Any]]:
    """Return the cluster's Kubernetes objects. `image` applies unless the topology names one.

    `stored_bytes` is the size of the models and checkpoints on the disk of a node.

    Raises:
        ConfigError: the image or a shared volume is missing, or a field cannot be merged.
    """
    assert cluster.start is not None
    assert cluster.start.kubernetes is not None
    job, name = cluster.start.kubernetes, resource_name(deployment.config.name, cluster.name)
    if not (image := job.image or image):
        raise ConfigError(
            f"--image: required for cluster {cluster.name}, which has no start.kubernetes.image; build and push "
            "an image from the Dockerfile in the moe_fragment checkout"
        )
    field = f"topology.clusters.{cluster.name}.start.kubernetes"
    if job.nodes > 1 and job.volume is None:
        raise ConfigError(
            f"{field}.volume: required, because the cluster's {job.nodes} nodes share their run directory; give "
            "the name of a ReadWriteMany PersistentVolumeClaim"
        )
    labels = {"app.kubernetes.io/name": "moe-fragment", "app.kubernetes.io/instance": name}
    metadata = {"name": name, "labels": labels}
    container = _container(deployment, cluster, name, image)
    container["resources"]["requests"]["ephemeral-storage"] = f"{disk_gib(stored_bytes)}Gi"
    if job.volume:
        container["env"].append({"name": "XDG_CACHE_HOME", "value": CACHE_PATH})
    resources = mapping_at(job.container, "resources", f"{field}.container")
    for resource in mapping_at(resources, "limits", f"{field}.container.resources"):
        container["resources"]["requests"].pop(resource, None)  # the request then defaults to the limit
    container = merge(container, job.container, f"{field}.container")
    recipe = {
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": metadata,
        "data": {_RECIPE: deployment.recipe},
    }
    service = {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": metadata,
        "spec": {"clusterIP": "None", "publishNotReadyAddresses": True, "selector": labels},
    }
    spec = {
        "completionMode": "Indexed",
        "completions": job.nodes,
        "parallelism": job.nodes,
        "backoffLimit": MAX_RESTARTS * job.nodes,  # all pods fail together
        "podFailurePolicy": {"rules": _failure_rules()},
        "template": {
            "metadata": {"labels": labels},
            "spec": merge(_pod(cluster, job, name, container), job.pod, f"{field}.pod"),
        },
    }
    batch = {"apiVersion": "batch/v1", "kind": "Job", "metadata": metadata, "spec": spec}
    return [recipe, *([service] if job.nodes > 1 else []), batch]


def _failure_rules() -> list[dict[str, Any]]:
    """Return the rules that replace a preempted pod without counting a failure, and give up on invalid input."""

    def on_exit(*codes: int) -> dict[str, Any]:
        return {"onExitCodes": {"containerName": _CONTAINER, "operator": "In", "values": [*codes]}}

    return [
        {"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget", "status": "True"}]},
        # SIGTERM kills `join` until it has installed its handler.
        {"action": "Ignore", **on_exit(LEFT, 128 + signal.SIGTERM)},
        {"action": "FailJob", **on_exit(BAD_INPUT)},
    ]


def _pod(cluster: Cluster, job: KubernetesJob, name: str, container: dict[str, Any]) -> dict[str, Any]:
    runs = {"persistentVolumeClaim": {"claimName": job.volume}} if job.volume else {"emptyDir": {}}
    return {
        "restartPolicy": "Never",
        **({"subdomain": name} if job.nodes > 1 else {}),
        # Without this, a pod on the host's network cannot resolve the name of the first pod.
        **({"dnsPolicy": "ClusterFirstWithHostNet"} if job.pod.get("hostNetwork") else {}),
        "terminationGracePeriodSeconds": math.ceil(cluster.grace_period_s) + EXIT_S,
        # As PID 1, `join` would ignore SIGTERM while it starts, and would have to reap killed ranks.
        "shareProcessNamespace": True,
        "automountServiceAccountToken": False,
        "enableServiceLinks": False,
        "securityContext": {"fsGroup": _GROUP, "fsGroupChangePolicy": "OnRootMismatch"},
        "containers": [container],
        "volumes": [
            {"name": "recipe", "configMap": {"name": name}},
            {"name": "runs", **runs},
            {"name": "shm", "emptyDir": {"medium": "Memory"}},  # NCCL needs more than the default 64 MB
        ],
    }


def _container(deployment: Deployment, cluster: Cluster, name: str, image: str) -> dict[str, Any]:
    ranks, secret = cluster.ranks_per_host, secret_name(deployment)
    arguments = [f"{_RECIPE_DIRECTORY}/{_RECIPE}", *deployment.join_arguments(cluster, VOLUME_PATH)]
    # With the key named, a pod whose Secret lacks it does not start.
    variables: list[dict[str, Any]] = [
        {"name": SECRET, "valueFrom": {"secretKeyRef": {"name": secret, "key": SECRET}}}
    ]
    if cluster.is_multinode:
        variables.append({"name": FIRST_NODE, "value": f"{name}-0.{name}"})
    resources = {"requests": {"cpu": ranks * CPUS_PER_RANK, "memory": f"{ranks * MEMORY_GIB_PER_RANK}Gi"}}
    if cluster.accelerator != "cpu":
        resources["limits"] = {_device_resource(cluster.accelerator): ranks}
    ports = [{"containerPort": port} for port in deployment.gateway_ports(cluster)]
    return {
        "name": _CONTAINER,
        "image": image,
        "command": ["moe-fragment", "join"],
        "args": [argument.replace("$", "$$") for argument in arguments],  # Kubernetes expands $(NAME)
        "env": variables,
        "envFrom": [{"secretRef": {"name": secret}}],
        **({"ports": ports} if ports else {}),
        "resources": resources,
        "terminationMessagePolicy": "FallbackToLogsOnError",
        "volumeMounts": [
            {"name": "recipe", "mountPath": _RECIPE_DIRECTORY, "readOnly": True},
            {"name": "runs", "mountPath": VOLUME_PATH},
            {"name": "shm", "mountPath": "/dev/shm"},
        ],
    }


def _device_resource(accelerator: str) -> str:
    catalogue = accelerators()
    try:
        vendor = catalogue[find_accelerator(catalogue, accelerator)].vendor
    except ValueError:
        vendor = ""
    return _DEVICES.get(vendor or "", "nvidia.com/gpu")
