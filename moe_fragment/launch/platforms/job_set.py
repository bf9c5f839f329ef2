"""Build and check the jobs of a run, without writing or starting anything."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from moe_fragment.launch.platforms.deployment import Deployment
from moe_fragment.launch.platforms.fleet_versions import FleetVersions
from moe_fragment.launch.platforms.inputs import Inputs, find_inputs, is_provided
from moe_fragment.launch.platforms.interface import Platform
from moe_fragment.launch.platforms.job_request import JobRequest
from moe_fragment.launch.platforms.lookup import platform_of
from moe_fragment.launch.platforms.machine_size import size_machine
from moe_fragment.launch.platforms.problems import find_problems
from moe_fragment.launch.platforms.source import find_checkout, pack_source
from moe_fragment.schema import ConfigError
from moe_fragment.settings.fleet import FleetConfig
from moe_fragment.settings.recipe import Recipe
from moe_fragment.topology import Cluster
from moe_fragment.topology.platforms import PlatformName

Estimates = Mapping[str, Mapping[str, float]]
Estimator = Callable[[Recipe], Estimates]
"""Returns each cluster's bytes of `host` memory per rank and of `disk` space. It needs torch, so callers provide it."""


@dataclass(frozen=True, kw_only=True)
class JobOptions:
    """The options of `moe-fragment jobs`."""

    platform: PlatformName | None = None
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
    versions: Mapping[str, str]
    """The compared package versions that the machines install; empty if all have an image."""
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
        ConfigError: the config or an option is invalid, a file is missing, or the clusters' versions would differ.
    """
    deployment = Deployment.of(config, options.platform)
    directory = options.out or Path("jobs", config.name)
    platforms = [
        platform_of(cluster) for cluster in deployment.config.fleet().clusters if cluster.is_on_platform
    ]
    images = {platform.cluster.name: platform.select_image(options.image) for platform in platforms}
    if options.image is not None and not any(images.values()):
        raise ConfigError("--image: has no effect, because no cluster runs on Kubernetes; remove the option")
    if options.source is not None and all(images.values()):
        raise ConfigError("--source: has no effect, because every job runs from an image; remove the option")
    warnings = []
    inputs = {}
    for platform in platforms:
        name = platform.cluster.name
        inputs[name], doubts = _check_inputs(deployment, platform, images[name], for_submission)
        warnings += doubts
    estimates, size_warnings = _estimate(deployment.config, platforms, options.estimate, for_submission)
    if options.review is not None and isinstance(deployment.config, Recipe):
        warnings += options.review(deployment.config)
    archive = b""
    versions = None
    if installing := [platform.cluster for platform in platforms if not images[platform.cluster.name]]:
        checkout = find_checkout(options.source)
        versions = FleetVersions(deployment.config.fleet(), installing, checkout)
        warnings += _check_versions(versions, for_submission)
        archive = pack_source(checkout)
    jobs = []
    for platform in platforms:
        cluster = platform.cluster
        request = JobRequest(
            deployment=deployment,
            cluster=cluster,
            inputs=inputs[cluster.name],
            size=size_machine(cluster, inputs[cluster.name], estimates.get(cluster.name, {})),
            image=images[cluster.name],
            archive=archive,
            versions=versions,
            directory=directory,
            for_submission=for_submission,
        )
        path = directory / f"{cluster.name}.{platform.settings.key}.yaml"
        jobs.append(Job(cluster, platform, path, platform.build_documents(request), request.inputs))
    warnings = [*find_problems(deployment, inputs, images), *warnings, *size_warnings]
    return JobSet(deployment, directory, jobs, archive, versions.compared if versions else {}, warnings)


def _check_versions(versions: FleetVersions, for_submission: bool) -> list[str]:
    """Return warnings about versions that may differ. Conflicts with this machine prevent a submission."""
    conflicts = [*versions.find_conflicts()]
    if conflicts and for_submission:
        raise ConfigError("\n".join(conflicts))
    return [*conflicts, *versions.find_unchecked_clusters()]


def _check_inputs(
    deployment: Deployment, platform: Platform, image: str | None, for_submission: bool
) -> tuple[Inputs, list[str]]:
    """Return the cluster's inputs, and a warning for each one that only its image or its own commands can provide."""
    cluster = platform.cluster
    is_customized = platform.is_customized(image)
    upload = platform.can_upload(deployment, image, for_submission=for_submission)
    inputs = find_inputs(deployment, cluster, platform.provided_paths(), upload=upload)
    doubts = [*inputs.missing]
    if inputs.paths and not upload:
        doubts.append(
            f"cluster {cluster.name} reads {', '.join(inputs.paths)}, which its image must have; if so, set "
            f"{platform.field}.provided_paths. Otherwise use --submit, which uploads files through "
            "train.remote_storage"
        )
    if doubts and (for_submission or not is_customized):
        raise ConfigError(doubts[0])
    return inputs, doubts


def _estimate(
    config: FleetConfig, platforms: Sequence[Platform], estimate: Estimator | None, for_submission: bool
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
            field = reason.partition(":")[0]
            model = {"model.pretrained": config.model.pretrained, "model.adapter": config.model.adapter}.get(
                field
            )
            is_elsewhere = all(is_provided(platform.provided_paths(), model or "") for platform in platforms)
            if for_submission and model and not is_elsewhere:
                raise
    return {}, [
        f"the {resource} of cluster {platform.cluster.name} is not sized for the model ({reason}); set {field}"
        for platform in platforms
        for resource, field in platform.unsized_resources().items()
        if resource != "disk" or not platform.settings.volume
    ]
