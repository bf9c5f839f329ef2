"""Everything from which a platform builds the documents of one cluster's job."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from moe_fragment.launch.platforms.deployment import Deployment
from moe_fragment.launch.platforms.fleet_versions import FleetVersions
from moe_fragment.launch.platforms.inputs import Inputs
from moe_fragment.launch.platforms.machine_size import MachineSize
from moe_fragment.topology import Cluster


@dataclass(frozen=True, kw_only=True)
class JobRequest:
    """What one cluster's job must provide."""

    deployment: Deployment
    cluster: Cluster
    inputs: Inputs
    size: MachineSize
    image: str | None
    """An image that has the package installed. Without one, the machines install `archive`."""
    archive: bytes
    """The package's source."""
    versions: FleetVersions | None
    """The versions that the machines install, or None if every job has an image."""
    directory: Path
    """The directory to which the run's jobs are written."""
    for_submission: bool
    """Whether this command starts the job, instead of the user."""
