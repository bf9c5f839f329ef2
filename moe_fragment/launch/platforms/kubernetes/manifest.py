"""Build one cluster's Kubernetes manifest: its recipe, an Indexed Job with a pod per node, and a headless Service."""

from __future__ import annotations

import base64
import math
import shlex
import signal
from typing import Any

from moe_fragment.coordination import SECRET
from moe_fragment.launch.platforms.deployment import (
    CACHE_PATH,
    EXIT_S,
    MAX_RESTARTS,
    VOLUME_PATH,
    Deployment,
    join_arguments,
    platform_field,
)
from moe_fragment.launch.platforms.documents import mapping_at, merge, resource_name
from moe_fragment.launch.platforms.google_key import WRITE_GOOGLE_KEY
from moe_fragment.launch.platforms.gpus import gpu_vendor, has_arm_host
from moe_fragment.launch.platforms.installation import HOME, PYTHON, install_script
from moe_fragment.launch.platforms.job_request import JobRequest
from moe_fragment.launch.platforms.kubernetes.capacity import REQUIRED_AFFINITY
from moe_fragment.launch.platforms.kubernetes.gpu_labels import node_selector_terms
from moe_fragment.launch.preemption import LEFT
from moe_fragment.launch.restart_policy import BAD_INPUT
from moe_fragment.schema import ConfigError
from moe_fragment.topology import Cluster
from moe_fragment.topology.platforms import KubernetesJob

FIRST_NODE = "MOE_FRAGMENT_FIRST_NODE"
"""The variable that gives the DNS name of the pod with index 0."""
_CONTAINER = "join"
_RECIPE_DIRECTORY = "/etc/moe-fragment"
_RECIPE = "recipe.yaml"
_DEVICES = {"AMD": "amd.com/gpu", "Intel": "habana.ai/gaudi"}
"""The resource name of each vendor's device plugin, other than NVIDIA's."""
_GROUP = 1000
"""The group of the Dockerfile's user. Kubernetes adds it to any other user, and lets it write to the volume."""
_PYTHON_IMAGE = f"python:{PYTHON}-bookworm"
"""The image of a pod that installs the package itself, for x86-64 and ARM. It has the compiler that Triton and
DeepSpeed need, and torch's wheels bring the libraries of CUDA or ROCm."""
_FIND_NVIDIA_DRIVER = """\
export PATH="$PATH:/usr/local/nvidia/bin"
export LD_LIBRARY_PATH="${LD_LIBRARY_PATH:+$LD_LIBRARY_PATH:}/usr/local/nvidia/lib64"
"""
"""GKE mounts the driver's tools and libraries there, but does not register them. Entries of `env` would replace the
image's paths instead of extending them."""
_SOURCE_DIRECTORY = "/mnt/source"
_WORKSPACE = "/workspace"
_INSTALLATION_GIB = 20
_SOURCE_PART_BYTES = 700_000
"""A ConfigMap holds at most 1 MiB."""


def job_labels(name: str) -> dict[str, str]:
    """Return the labels of all objects that belong to the Job called `name`."""
    return {"app.kubernetes.io/name": "moe-fragment", "app.kubernetes.io/instance": name}


def build_manifest(request: JobRequest, job: KubernetesJob) -> list[dict[str, Any]]:
    """Return the cluster's Kubernetes objects, with the Job last.

    The keys of a Secret become the pods' variables. A submission names it after the Job, and a user after the run.

    Raises:
        ConfigError: a shared volume is missing, or a field cannot be merged.
    """
    deployment = request.deployment
    cluster = request.cluster
    inputs = request.inputs
    size = request.size
    name = resource_name(deployment.config.name, cluster.name)
    field = platform_field(cluster)
    if job.nodes > 1 and job.volume is None:
        raise ConfigError(
            f"{field}.volume: required, because the cluster's {job.nodes} nodes share their run directory; give "
            "the name of a ReadWriteMany PersistentVolumeClaim"
        )
    labels = job_labels(name)
    metadata = {"name": name, "labels": labels}
    sources = [] if request.image else _source_config_maps(name, request.archive)
    container = _container(
        deployment, cluster, name, name if request.for_submission else resource_name(deployment.config.name)
    )
    container |= _command(request, installs=bool(sources))
    container["resources"]["requests"] = {
        "cpu": cluster.ranks_per_host,
        "memory": f"{size.memory_gib}Gi",
        "ephemeral-storage": f"{size.disk_gib + (_INSTALLATION_GIB if sources else 0)}Gi",
    }
    container = merge(container, _installing_container() if sources else {"image": request.image}, field)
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
        "data": {_RECIPE: inputs.recipe},
    }
    service = {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": metadata,
        "spec": {"clusterIP": "None", "publishNotReadyAddresses": True, "selector": labels},
    }
    pod = _pod(cluster, job, name, container)
    if sources:
        parts = [{"configMap": {"name": source["metadata"]["name"]}} for source in sources]
        pod["volumes"] += [
            {"name": "source", "projected": {"sources": parts}},
            {"name": "workspace", "emptyDir": {}},
        ]
    spec = {
        "completionMode": "Indexed",
        "completions": job.nodes,
        "parallelism": job.nodes,
        "backoffLimit": MAX_RESTARTS * job.nodes,  # all pods fail together
        "podFailurePolicy": {"rules": _failure_rules()},
        "template": {
            "metadata": {"labels": labels},
            "spec": merge(pod, job.pod, f"{field}.pod"),
        },
    }
    batch = {"apiVersion": "batch/v1", "kind": "Job", "metadata": metadata, "spec": spec}
    return [recipe, *sources, *([service] if job.nodes > 1 else []), batch]


def _source_config_maps(name: str, archive: bytes) -> list[dict[str, Any]]:
    """Split the package's archive into ConfigMaps, which a pod can read before it has installed anything."""
    parts = [
        archive[start : start + _SOURCE_PART_BYTES] for start in range(0, len(archive), _SOURCE_PART_BYTES)
    ]
    return [
        {
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": {"name": f"{name}.source-{number}", "labels": job_labels(name)},
            "binaryData": {f"part-{number:03d}": base64.b64encode(part).decode()},
        }
        for number, part in enumerate(parts)
    ]


def _installing_container() -> dict[str, Any]:
    """Return the additional fields of a container that installs the package, as whichever user it runs as."""
    return {
        "image": _PYTHON_IMAGE,
        "workingDir": _WORKSPACE,
        "env": [
            {"name": "HOME", "value": _WORKSPACE},
            {"name": "NVIDIA_DRIVER_CAPABILITIES", "value": "compute,utility"},
        ],
        "volumeMounts": [
            {"name": "source", "mountPath": _SOURCE_DIRECTORY, "readOnly": True},
            {"name": "workspace", "mountPath": _WORKSPACE},
        ],
    }


def _command(request: JobRequest, *, installs: bool) -> dict[str, list[str]]:
    """Return the container's `command` and `args`: `join`, after any commands that provide what the image lacks."""
    deployment = request.deployment
    cluster = request.cluster
    inputs = request.inputs
    script = _FIND_NVIDIA_DRIVER if gpu_vendor(cluster) == "NVIDIA" else ""
    if installs:
        script += f"""\
trap 'exit 1' ERR # uv exits with {BAD_INPUT} after a network error, which would fail the Job
pip install --quiet --user --no-warn-script-location uv
mkdir -p {HOME}
cat {_SOURCE_DIRECTORY}/part-* > {HOME}/source.tar.gz
{install_script(request)}trap - ERR
"""
    if "gcs" in deployment.extras:
        script += WRITE_GOOGLE_KEY
    if inputs.files:
        location = shlex.join([str(deployment.config.remote_storage_path), cluster.name])
        script += f"python3 -m moe_fragment.launch.platforms.transfer {location}\n"
    shell = ["bash", "-ec", f'{script}exec "$@"\n', "bash"] if script else []
    fields = {
        "command": [*shell, "moe-fragment", "join"],
        "args": [f"{_RECIPE_DIRECTORY}/{_RECIPE}", *join_arguments(cluster, inputs.script, VOLUME_PATH)],
    }
    # Kubernetes expands $(NAME).
    return {field: [word.replace("$", "$$") for word in words] for field, words in fields.items()}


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
        **_scheduling(cluster, job),
        "containers": [container],
        "volumes": [
            {"name": "recipe", "configMap": {"name": name}},
            {"name": "runs", **runs},
            {"name": "shm", "emptyDir": {"medium": "Memory"}},  # NCCL needs more than the default 64 MB
        ],
    }


def _container(deployment: Deployment, cluster: Cluster, name: str, secret: str) -> dict[str, Any]:
    # With the key named, a pod whose Secret lacks it does not start.
    variables: list[dict[str, Any]] = [
        {"name": SECRET, "valueFrom": {"secretKeyRef": {"name": secret, "key": SECRET}}}
    ]
    if cluster.is_multinode:
        variables.append({"name": FIRST_NODE, "value": f"{name}-0.{name}"})
    resources = {}
    if resource := device_resource(cluster):
        resources["limits"] = {resource: cluster.ranks_per_host}
    ports = [{"containerPort": port} for port in deployment.gateway_ports(cluster)]
    return {
        "name": _CONTAINER,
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


def device_resource(cluster: Cluster) -> str | None:
    """Return the resource under which nodes offer the cluster's accelerator, or None for CPUs."""
    vendor = gpu_vendor(cluster)
    return None if vendor is None else _DEVICES.get(vendor, "nvidia.com/gpu")


def _scheduling(cluster: Cluster, job: KubernetesJob) -> dict[str, Any]:
    """Return the fields of a pod that bring it to the cluster's GPUs, unless the user selects the nodes."""
    fields: dict[str, Any] = {}
    terms = node_selector_terms(cluster)
    if terms and not job.pod.keys() & {"nodeSelector", "nodeName", "affinity"}:
        fields["affinity"] = {"nodeAffinity": {REQUIRED_AFFINITY: {"nodeSelectorTerms": terms}}}
    if has_arm_host(cluster):  # GKE taints its ARM nodes
        fields["tolerations"] = [{"key": "kubernetes.io/arch", "value": "arm64", "effect": "NoSchedule"}]
    return fields
