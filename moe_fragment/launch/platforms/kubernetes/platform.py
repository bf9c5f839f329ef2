"""Kubernetes' implementation of `Platform`."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence
from typing import Any

from moe_fragment.launch.platforms.clients.tool import PlatformError
from moe_fragment.launch.platforms.deployment import Deployment
from moe_fragment.launch.platforms.documents import mapping_at, resource_name
from moe_fragment.launch.platforms.inputs import Inputs
from moe_fragment.launch.platforms.interface import NodeVariables, Platform
from moe_fragment.launch.platforms.job_request import JobRequest
from moe_fragment.launch.platforms.kubernetes.capacity import count_fitting_pods, describe_gpus
from moe_fragment.launch.platforms.kubernetes.client import KubectlClient, kubectl_command
from moe_fragment.launch.platforms.kubernetes.manifest import FIRST_NODE, build_manifest, device_resource
from moe_fragment.launch.platforms.staging import Staging
from moe_fragment.launch.platforms.transfer import upload_inputs
from moe_fragment.remote_storage.bucket import Bucket
from moe_fragment.topology.platforms import KubernetesJob


class Kubernetes(Platform):
    """An Indexed Job, whose pods download their inputs from the run's bucket."""

    settings: KubernetesJob
    node_variables = NodeVariables(rank="JOB_COMPLETION_INDEX", hosts=FIRST_NODE)
    secret_advice = "fill in the Secret"

    def mount_points(self) -> list[str]:
        given = self.settings.container.get("volumeMounts", [])
        mounts = given if isinstance(given, list) else [given]
        return [mount["mountPath"] for mount in mounts if isinstance(mount, dict) and "mountPath" in mount]

    def select_image(self, default: str | None) -> str | None:
        return self.settings.image or default

    def is_customized(self, image: str | None) -> bool:
        return image is not None

    def can_upload(self, deployment: Deployment, image: str | None, *, for_submission: bool) -> bool:
        has_bucket = deployment.config.remote_storage_path is not None
        return has_bucket and (for_submission or image is None)

    def replaces_out(self) -> bool:
        return True

    def declared_secrets(self) -> list[str]:
        return []

    def unsized_resources(self) -> dict[str, str]:
        field = f"{self.field}.container"
        resources = mapping_at(self.settings.container, "resources", field)
        given = {
            key
            for kind in ("requests", "limits")
            for key in mapping_at(resources, kind, f"{field}.resources")
        }
        keys = {"memory": "memory", "disk": "ephemeral-storage"}
        prefix = "start.kubernetes.container.resources.requests"
        return {resource: f"{prefix}.{key}" for resource, key in keys.items() if key not in given}

    def build_documents(self, request: JobRequest) -> list[dict[str, Any]]:
        return build_manifest(request, self.settings)

    def find_problems(self, deployment: Deployment, inputs: Inputs) -> Iterator[str]:
        yield from ()

    def find_gpu_problems(self) -> Iterator[str]:
        """Yield nothing, because only the Kubernetes cluster knows its GPUs."""
        yield from ()

    def check_capacity(self, run: str, documents: Sequence[dict[str, Any]]) -> list[str]:
        resource = device_resource(self.cluster)
        if resource is None:
            return []
        pod = documents[-1]["spec"]["template"]["spec"]
        try:
            nodes = self.find_client(run).list_nodes()
            fitting = count_fitting_pods(pod, resource, nodes)
        except PlatformError:  # few users may list nodes
            return []
        except AttributeError, KeyError, TypeError, ValueError, ZeroDivisionError:
            return []  # the user's own fields are unusual, and Kubernetes validates them
        if fitting >= self.settings.nodes:
            return []
        return [
            f"cluster {self.cluster.name} needs {self.settings.nodes} x {self.cluster.ranks_per_host} "
            f"{self.cluster.accelerator} GPUs, but only {fitting} such pods fit on the current nodes (GPU nodes: "
            f"{describe_gpus(resource, nodes)}). Unless an autoscaler adds nodes, the pods stay pending; correct the "
            "cluster's accelerator or processes, or set start.kubernetes.nodes or start.kubernetes.pod.nodeSelector"
        ]

    def stage_inputs(self, staging: Staging, inputs: Inputs) -> None:
        """Do nothing, because `kubectl` uploads no files."""

    def upload_inputs(self, bucket: Bucket, inputs: Inputs) -> None:
        if inputs.files:
            upload_inputs(bucket, self.cluster.name, inputs.files)

    def start_commands(self, run: str, path: str, inputs: Inputs, secrets: Sequence[str]) -> list[str] | None:
        """Return the commands that create the Secret and the Job. No secret becomes an argument of a process."""
        if inputs.files:
            return None
        kubectl = shlex.join(kubectl_command(self.settings.context, self.settings.namespace))
        checks = " ".join(f'"${{{name}:?}}"' for name in secrets)
        files = " ".join(f'--from-file={name}=<(printf %s "${name}")' for name in secrets)
        return [
            f": {checks} && {kubectl} create secret generic {resource_name(run)} {files}",
            f"{kubectl} apply --server-side -f {shlex.quote(path)}",
        ]

    def describe_machines(self, documents: Sequence[dict[str, Any]]) -> dict[str, str]:
        spec = documents[-1]["spec"]
        container = spec["template"]["spec"]["containers"][0]
        resources = container["resources"].get("limits", {}) | container["resources"]["requests"]
        parts = [f"{name} {amount}" for name, amount in resources.items()]
        return {"machines": f"{spec['parallelism']} x ({', '.join(parts)}, image {container['image']})"}

    def uploaded_directories(self, documents: Sequence[dict[str, Any]]) -> list[str]:
        return []

    def has_fixed_location(self) -> bool:
        return self.settings.context is not None

    def find_client(self, run: str) -> KubectlClient:
        name = resource_name(run, self.cluster.name)
        return KubectlClient.locate(name, self.settings.context, self.settings.namespace)
