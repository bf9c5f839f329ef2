"""Build and check the jobs of a run, without writing or starting anything."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from moe_fragment.launch.platforms.deployment import Deployment, Platform, platform_field
from moe_fragment.launch.platforms.documents import mapping_at
from moe_fragment.launch.platforms.inputs import Inputs, find_inputs, is_provided
from moe_fragment.launch.platforms.kubernetes import build_manifest
from moe_fragment.launch.platforms.machine_size import size_machine, unsized_resources
from moe_fragment.launch.platforms.problems import find_problems, missing_file_system
from moe_fragment.launch.platforms.skypilot import build_task
from moe_fragment.launch.platforms.source import find_checkout, pack_source
from moe_fragment.launch.platforms.staging import staging_directory
from moe_fragment.schema import ConfigError
from moe_fragment.settings.fleet import FleetConfig
from moe_fragment.settings.recipe import Recipe
from moe_fragment.topology import Cluster

Estimates = Mapping[str, Mapping[str, float]]
Estimator = Callable[[Recipe], Estimates]
"""Returns each cluster's bytes of `host` memory per rank and of `disk` space. It needs torch, so callers provide it."""


@dataclass(frozen=True, kw_only=True)
class JobOptions:
    """The options of `moe-fragment jobs`."""

    platform: Platform | None = None
    """For the clusters whose `start` names none."""
    image: str | None = None
    """The container image of the Kubernetes clusters whose `start` names none."""
    source: Path | None = None
    """The checkout that the machines install; by default, the one of this installation."""
    out: Path | None = None
    """The directory to write to; by default, `jobs/NAME`."""
    estimate: Estimator | None = None
    """Sizes the machines."""
    review: Callable[[Recipe], list[str]] | None = None
    """Returns warnings about a recipe that would waste its GPUs, and raises `ConfigError` if it cannot fit."""


@dataclass(frozen=True)
class Job:
    """One cluster's SkyPilot task or Kubernetes manifest, which belongs in the file `path`."""

    cluster: Cluster
    platform: Platform
    path: Path
    documents: list[dict[str, Any]]
    inputs: Inputs


@dataclass(frozen=True)
class JobSet:
    """The jobs of all clusters that run on SkyPilot or Kubernetes."""

    deployment: Deployment
    directory: Path
    jobs: list[Job]
    archive: bytes
    """The package's source; empty if all machines have an image."""
    warnings: list[str]

    @property
    def recipe_path(self) -> Path:
        """The recipe for the clusters that have no job."""
        return self.directory / "resolved-recipe.yaml"


def build_jobs(config: FleetConfig, options: JobOptions, *, for_submission: bool = False) -> JobSet:
    """Build a job for each cluster that runs on SkyPilot or Kubernetes.

    An image or `setup` commands may provide files that are not uploaded. Such files cause a warning, unless the jobs
    are built `for_submission`, which rents nothing on a guess.

    Raises:
        ConfigError: the config or an option is invalid, or a file is missing.
    """
    deployment = Deployment.of(config, options.platform)
    directory = options.out or Path("jobs", config.name)
    clusters = [cluster for cluster in deployment.config.fleet().clusters if cluster.is_on_platform]
    images = {cluster.name: _image_of(cluster, options) for cluster in clusters}
    if options.image is not None and not any(images.values()):
        raise ConfigError("--image: has no effect, because no cluster runs on Kubernetes; remove the option")
    if options.source is not None and all(images.values()):
        raise ConfigError("--source: has no effect, because every job runs from an image; remove the option")
    warnings = []
    inputs = {}
    for cluster in clusters:
        image = images[cluster.name]
        inputs[cluster.name], doubts = _check_inputs(deployment, cluster, image, for_submission)
        warnings += doubts
    estimates, size_warnings = _estimate(deployment.config, clusters, options.estimate, for_submission)
    if options.review is not None and isinstance(deployment.config, Recipe):
        warnings += options.review(deployment.config)
    archive = b"" if all(images.values()) else pack_source(find_checkout(options.source))
    jobs = []
    for cluster in clusters:
        own = inputs[cluster.name]
        size = size_machine(cluster, own, estimates.get(cluster.name, {}))
        platform: Platform = "skypilot" if cluster.start and cluster.start.skypilot else "kubernetes"
        if platform == "skypilot":
            documents = [
                build_task(deployment, cluster, own, size, staging_directory(directory, cluster.name))
            ]
        else:
            package = images[cluster.name] or archive
            documents = build_manifest(deployment, cluster, own, size, package, own_secret=for_submission)
        jobs.append(Job(cluster, platform, directory / f"{cluster.name}.{platform}.yaml", documents, own))
    warnings = [*find_problems(deployment, inputs), *warnings, *size_warnings]
    return JobSet(deployment, directory, jobs, archive, warnings)


def _image_of(cluster: Cluster, options: JobOptions) -> str | None:
    job = cluster.start.kubernetes if cluster.start else None
    return None if job is None else job.image or options.image


def _check_inputs(
    deployment: Deployment, cluster: Cluster, image: str | None, for_submission: bool
) -> tuple[Inputs, list[str]]:
    """Return the cluster's inputs, and a warning for each one that only its image or its own commands can provide."""
    assert cluster.start is not None
    field = platform_field(cluster)
    if cluster.start.skypilot is not None:
        task = cluster.start.skypilot.task
        keys = {*task, *mapping_at(task, "resources", f"{field}.task")}
        is_customized = bool(keys & {"setup", "workdir", "image_id"})
        upload = True
        if for_submission and not is_customized and "volumes" not in keys:
            for problem in missing_file_system(cluster):
                raise ConfigError(problem)
    else:
        is_customized = image is not None
        has_bucket = deployment.config.remote_storage_path is not None
        upload = has_bucket and (for_submission or not is_customized)
    inputs = find_inputs(deployment, cluster, upload=upload)
    doubts = [*inputs.missing]
    if inputs.paths and not upload:
        doubts.append(
            f"cluster {cluster.name} reads {', '.join(inputs.paths)}, which its image must have; if so, set "
            f"{field}.provided_paths. Otherwise use --submit, which uploads files through train.remote_storage"
        )
    if doubts and (for_submission or not is_customized):
        raise ConfigError(doubts[0])
    return inputs, doubts


def _estimate(
    config: FleetConfig, clusters: Sequence[Cluster], estimate: Estimator | None, for_submission: bool
) -> tuple[Estimates, list[str]]:
    """Return what each cluster needs, or else a warning for each size that the user has to set."""
    if estimate is None:
        return {}, []
    reason = "a script builds the model"
    if isinstance(config, Recipe):
        try:
            return estimate(config), []
        except (ValueError, ImportError) as error:
            reason = str(error).partition("\n")[0]
            is_elsewhere = all(is_provided(cluster, config.model.pretrained or "") for cluster in clusters)
            if for_submission and reason.startswith("model.pretrained:") and not is_elsewhere:
                raise
    return {}, [
        f"the {resource} of cluster {cluster.name} is not sized for the model ({reason}); set {field}"
        for cluster in clusters
        for resource, field in unsized_resources(cluster).items()
    ]
