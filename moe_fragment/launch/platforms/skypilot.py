"""Build the SkyPilot task that installs the package on a cluster's machines and runs `moe-fragment join` on each."""

from __future__ import annotations

import math
import shlex
import signal
from collections.abc import Mapping
from importlib import metadata
from pathlib import Path
from typing import Any

from moe_fragment.coordination import SECRET
from moe_fragment.launch.platforms.deployment import (
    CACHE_PATH,
    CPUS_PER_RANK,
    EXIT_S,
    MAX_RESTARTS,
    MEMORY_GIB_PER_RANK,
    VOLUME_PATH,
    Deployment,
    disk_gib,
    is_in_working_directory,
)
from moe_fragment.launch.platforms.documents import mapping_at, merge, resource_name
from moe_fragment.launch.preemption import LEFT
from moe_fragment.launch.replacement import REPLACED
from moe_fragment.launch.restart_policy import BAD_INPUT
from moe_fragment.planning.catalogue.accelerators import accelerators, find_accelerator
from moe_fragment.schema import ConfigError
from moe_fragment.topology import Cluster

_HOME = "~/.moe-fragment"
"""The directory on each machine. SkyPilot does not quote the targets of file mounts, so they contain no user's text."""
_PYTHON = "3.11"
_GPU_NAMES = {"A100-SXM-80": "A100-80GB", "A100-PCIe-80": "A100-80GB", "RTX-4090": "RTX4090"}
"""SkyPilot's names for the catalogue's accelerators, where they are not the part before the first dash."""
_DEFAULT_DISK_GIB = 256
"""SkyPilot's default `disk_size`."""
_SYSTEM_GIB = 64
"""The part of the disk that is left to the machine's image and the installed packages."""
_CACHE_ON_VOLUME = f"""\
export HF_TOKEN_PATH="${{HF_TOKEN_PATH:-${{HF_HOME:-$HOME/.cache/huggingface}}/token}}"
export XDG_CACHE_HOME="${{XDG_CACHE_HOME:-{CACHE_PATH}}}"
"""
"""Moves the caches, but not the Hugging Face token that SkyPilot may have uploaded."""
_PREEMPTION_HOOK = f"""\
pid=$(cat {_HOME}/join.pid) && kill -TERM "$pid" || exit 0
while kill -0 "$pid" 2>/dev/null; do sleep 1; done
"""
"""SkyPilot runs this in the first pod of a job on Kubernetes. The pod's own SIGTERM does not reach the job."""


def build_task(
    deployment: Deployment, cluster: Cluster, recipe: Path, source: Path, stored_bytes: float = 0.0
) -> dict[str, Any]:
    """Return the cluster's task. It uploads the files `recipe` and `source`, an archive of the package.

    `stored_bytes` is the size of the models and checkpoints on the disk of a node.

    Raises:
        ConfigError: SkyPilot would alter the path of an upload, or a field cannot be merged.
    """
    assert cluster.start is not None
    assert cluster.start.skypilot is not None
    job, field = cluster.start.skypilot, f"topology.clusters.{cluster.name}.start.skypilot.task"
    has_files = any(map(is_in_working_directory, deployment.local_files(cluster)))
    given = {key: value for key, value in job.task.items() if key != "setup"}
    hook = {
        "run": _PREEMPTION_HOOK,
        "events": ["preemption"],
        "timeout": math.ceil(cluster.grace_period_s) + EXIT_S,
    }
    task = {
        "name": resource_name(deployment.config.name, cluster.name),
        "num_nodes": job.nodes,
        "resources": _resources(deployment, cluster, mapping_at(given, "resources", field), stored_bytes),
        "secrets": {SECRET: None},  # `--secret` provides the value, and adds any other secrets
        **({"workdir": _upload_path(Path())} if has_files else {}),
        "file_mounts": {
            f"{_HOME}/recipe.yaml": _upload_path(recipe),
            f"{_HOME}/source.tar.gz": _upload_path(source),
        },
        **({"volumes": {VOLUME_PATH: job.volume}} if job.volume else {}),
        "config": {"hooks": [hook]},
        "setup": _setup_script(deployment) + job.task.get("setup", ""),
        "run": (_CACHE_ON_VOLUME if job.volume else "")
        + _run_script(deployment.join_arguments(cluster, VOLUME_PATH if job.volume else None)),
    }
    return merge(task, given, field)


def _resources(
    deployment: Deployment, cluster: Cluster, given: Mapping[str, Any], stored_bytes: float
) -> dict[str, Any]:
    """Return the default resources, except those that would conflict with the user's `given` ones."""
    ranks, resources = cluster.ranks_per_host, dict[str, Any]()
    cloud, _, region = (cluster.region or "").partition(":")
    alternatives = [given.get(key) for key in ("any_of", "ordered")]
    entries = [entry for each in alternatives if isinstance(each, list) for entry in each]
    keys = {*given, *(key for entry in entries if isinstance(entry, Mapping) for key in entry)}
    if region and not {"infra", "cloud", "region", "zone"} & keys:
        resources["infra"] = f"{cloud}/{region}"
    if "instance_type" not in keys:
        if cluster.accelerator == "cpu":
            resources |= {"cpus": f"{ranks * CPUS_PER_RANK}+", "memory": f"{ranks * MEMORY_GIB_PER_RANK}+"}
        else:
            resources["accelerators"] = f"{_gpu_name(cluster.accelerator)}:{ranks}"
    if ports := deployment.gateway_ports(cluster):
        resources["ports"] = [f"{ports[0]}-{ports[-1]}" if len(ports) > 1 else str(ports[0])]
    size_gib = _SYSTEM_GIB + disk_gib(stored_bytes)
    if size_gib > _DEFAULT_DISK_GIB:
        resources["disk_size"] = size_gib
    # SkyPilot's restarts cannot exempt an exit code, so the run script retries failures instead.
    recovery = {"recover_on_exit_codes": [LEFT], "max_restarts_on_errors": 0}
    return {**resources, "job_recovery": recovery}


def _gpu_name(accelerator: str) -> str:
    try:
        name = find_accelerator(accelerators(), accelerator)
    except ValueError:
        return accelerator
    return _GPU_NAMES.get(name, name.partition("-")[0])


def _upload_path(path: Path) -> str:
    if "$" in (text := str(path.absolute())):
        raise ConfigError(
            f"{text}: SkyPilot expands variables in the paths of uploads; use a directory without `$`"
        )
    return text


def _setup_script(deployment: Deployment) -> str:
    """Return the commands that install the uploaded package, with its pinned dependencies and this machine's torch."""
    extras = f"[{','.join(deployment.extras)}]" if deployment.extras else ""
    torch = f"torch=={metadata.version('torch').partition('+')[0]}"
    return f"""\
set -e
export PATH="$HOME/.local/bin:$PATH" # SkyPilot installs uv there
uv venv --allow-existing --seed --python {_PYTHON} {_HOME}/venv
source {_HOME}/venv/bin/activate
rm -rf {_HOME}/source
tar -xzf {_HOME}/source.tar.gz -C {_HOME}
(cd {_HOME}/source && DS_BUILD_OPS=0 uv pip install --python "$VIRTUAL_ENV" -c constraints.txt \
{shlex.join([torch, f".{extras}"])})
"""


def _run_script(arguments: list[str]) -> str:
    """Return the commands that run `join`, record its PID, and repeat it after a failure that a retry may fix.

    SIGTERM kills `join` until it has installed its handler, which counts as a preemption too. A plain `exec` or `exit`
    would skip SkyPilot's own cleanup.
    """
    return f"""\
source {_HOME}/venv/bin/activate
for retry in {{0..{MAX_RESTARTS}}}; do
  [ "$retry" = 0 ] || echo "moe-fragment: join exited with $code; retry $retry of {MAX_RESTARTS}" >&2
  code=0
  sh -c 'echo $$ > {_HOME}/join.pid && exec "$@"' sh moe-fragment join {_HOME}/recipe.yaml \
{shlex.join(arguments)} || code=$?
  [ "$code" != {128 + signal.SIGTERM} ] || code={LEFT}
  case "$code" in 0|{BAD_INPUT}|{REPLACED}|{LEFT}) break ;; esac
done
(exit "$code")
"""
