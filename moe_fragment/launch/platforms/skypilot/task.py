"""Build the SkyPilot task that installs the package on a cluster's machines and runs `moe-fragment join` on each."""

from __future__ import annotations

import math
import shlex
import signal
from collections.abc import Mapping
from pathlib import Path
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
from moe_fragment.launch.platforms.gpus import gpu_vendor
from moe_fragment.launch.platforms.inputs import Inputs
from moe_fragment.launch.platforms.installation import HOME, install_script
from moe_fragment.launch.platforms.job_request import JobRequest
from moe_fragment.launch.platforms.machine_size import MachineSize
from moe_fragment.launch.platforms.skypilot.given_resources import given_keys, selected_cloud, selected_infra
from moe_fragment.launch.platforms.skypilot.gpu_names import gpu_name
from moe_fragment.launch.platforms.staging import staging_directory
from moe_fragment.launch.platforms.upload_paths import is_in_working_directory
from moe_fragment.launch.preemption import LEFT
from moe_fragment.launch.replacement import REPLACED
from moe_fragment.launch.restart_policy import BAD_INPUT
from moe_fragment.schema import ConfigError
from moe_fragment.topology import Cluster
from moe_fragment.topology.platforms import SkyPilotJob

_CPUS_PER_RANK = 4
_MIN_MEMORY_GIB_PER_GPU = 16
"""What SkyPilot requests by default."""
DEFAULT_DISK_GIB = 256
"""SkyPilot's default `disk_size`."""
_SYSTEM_GIB = 64
"""The part of the disk that is left to the machine's image and the installed packages."""
_ROCM_IMAGE = "docker:rocm/dev-ubuntu-24.04:7.2"
"""For AMD GPUs on Kubernetes, where SkyPilot's default image for GPUs is based on CUDA."""
_CACHE_ON_VOLUME = f"""\
export HF_TOKEN_PATH="${{HF_TOKEN_PATH:-${{HF_HOME:-$HOME/.cache/huggingface}}/token}}"
export XDG_CACHE_HOME="${{XDG_CACHE_HOME:-{CACHE_PATH}}}"
"""
"""Moves the caches, but not the Hugging Face token that SkyPilot may have uploaded."""
_PLACE_FILES = f"cp -Rlf {HOME}/files/. . 2>/dev/null || cp -R --remove-destination {HOME}/files/. .\n"
"""Adds the inputs to the working directory, which may have an upload of its own. Hard links need no space."""
_PREEMPTION_HOOK = f"""\
pid=$(cat {HOME}/join.pid) && kill -TERM "$pid" || exit 0
while kill -0 "$pid" 2>/dev/null; do sleep 1; done
"""
"""SkyPilot runs this in the first pod of a job on Kubernetes. The pod's own SIGTERM does not reach the job."""


def build_task(request: JobRequest, job: SkyPilotJob) -> dict[str, Any]:
    """Return the cluster's task. It uploads the directory that `Staging` fills.

    Raises:
        ConfigError: SkyPilot would alter the path of an upload, or a field cannot be merged.
    """
    deployment = request.deployment
    cluster = request.cluster
    inputs = request.inputs
    field = f"{platform_field(cluster)}.task"
    setup = "set -e\n" + (_PLACE_FILES if inputs.files else "") + install_script(request)
    run = _CACHE_ON_VOLUME if job.volume else ""
    if "gcs" in deployment.extras:
        run += WRITE_GOOGLE_KEY
    run += _run_script(join_arguments(cluster, inputs.script, VOLUME_PATH if job.volume else None))
    given = {key: value for key, value in job.task.items() if key != "setup"}
    hook = {
        "run": _PREEMPTION_HOOK,
        "events": ["preemption"],
        "timeout": math.ceil(cluster.grace_period_s) + EXIT_S,
    }
    task = {
        "name": resource_name(deployment.config.name, cluster.name),
        "num_nodes": job.nodes,
        "resources": _resources(deployment, cluster, mapping_at(given, "resources", field), request.size),
        "secrets": {SECRET: None},  # `--secret` provides the value, and adds any other secrets
        **({"workdir": _upload_path(Path())} if uploads_working_directory(job, inputs) else {}),
        "file_mounts": {HOME: _upload_path(staging_directory(request.directory, cluster.name))},
        **({"volumes": {VOLUME_PATH: job.volume}} if job.volume else {}),
        "config": {"hooks": [hook]},
        "setup": setup + job.task.get("setup", ""),
        "run": run,
    }
    return merge(task, given, field)


def uploads_working_directory(job: SkyPilotJob, inputs: Inputs) -> bool:
    """Return whether the task uploads the current directory, from which the user's own code may read any file."""
    has_own_code = bool(inputs.script or job.task.get("setup"))
    return has_own_code and any(map(is_in_working_directory, inputs.paths))


def _resources(
    deployment: Deployment, cluster: Cluster, given: Mapping[str, Any], size: MachineSize
) -> dict[str, Any]:
    """Return the default resources, except those that would conflict with the user's `given` ones."""
    ranks = cluster.ranks_per_host
    resources: dict[str, Any] = {}
    keys = given_keys(given)
    cloud = selected_cloud(cluster, given)
    if infra := selected_infra(cluster, given):
        resources["infra"] = infra
    if cloud == "kubernetes" and gpu_vendor(cluster) == "AMD" and "image_id" not in keys:
        resources["image_id"] = _ROCM_IMAGE
    if "instance_type" not in keys:
        memory_gib = size.memory_gib
        if cluster.accelerator != "cpu":
            resources["accelerators"] = f"{gpu_name(cluster, cloud)}:{ranks}"
            memory_gib = max(memory_gib, ranks * _MIN_MEMORY_GIB_PER_GPU)
        resources["cpus"] = f"{ranks * _CPUS_PER_RANK}+"
        resources["memory"] = f"{memory_gib}+"
    if ports := deployment.gateway_ports(cluster):
        resources["ports"] = [f"{ports[0]}-{ports[-1]}" if len(ports) > 1 else str(ports[0])]
    size_gib = _SYSTEM_GIB + size.disk_gib
    if size_gib > DEFAULT_DISK_GIB:
        resources["disk_size"] = size_gib
    # SkyPilot's restarts cannot exempt an exit code, so the run script retries failures instead.
    recovery = {"recover_on_exit_codes": [LEFT], "max_restarts_on_errors": 0}
    return {**resources, "job_recovery": recovery}


def _upload_path(path: Path) -> str:
    if "$" in (text := str(path.absolute())):
        raise ConfigError(
            f"{text}: SkyPilot expands variables in the paths of uploads; use a directory without `$`"
        )
    return text


def _run_script(arguments: list[str]) -> str:
    """Return the commands that run `join`, record its PID, and repeat it after a failure that a retry may fix.

    SIGTERM kills `join` until it has installed its handler, which counts as a preemption too. A plain `exec` or `exit`
    would skip SkyPilot's own cleanup.
    """
    return f"""\
source {HOME}/venv/bin/activate
for retry in {{0..{MAX_RESTARTS}}}; do
  [ "$retry" = 0 ] || echo "moe-fragment: join exited with $code; retry $retry of {MAX_RESTARTS}" >&2
  code=0
  sh -c 'echo $$ > {HOME}/join.pid && exec "$@"' sh moe-fragment join {HOME}/recipe.yaml \
{shlex.join(arguments)} || code=$?
  [ "$code" != {128 + signal.SIGTERM} ] || code={LEFT}
  case "$code" in 0|{BAD_INPUT}|{REPLACED}|{LEFT}) break ;; esac
done
(exit "$code")
"""
