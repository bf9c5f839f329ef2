"""Choose one set of package versions for all jobs before anything is rented, because clusters must agree on them."""

from __future__ import annotations

import re
import shlex
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from importlib import metadata
from pathlib import Path

from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet
from packaging.version import Version

from moe_fragment.coordination.versions import compared_version
from moe_fragment.launch.platforms.torch_build import last_release, release_of, torch_requirement
from moe_fragment.topology import Cluster, Topology

_LOCKED_PACKAGES = ("transformers", "deepspeed")
"""The compared packages that `constraints.txt` pins."""


class FleetVersions:
    """The versions for the `installing` clusters of a fleet, whose machines install the source in `checkout`.

    These machines get this machine's torch, unless one of them may have no build of it. They get the pins of
    `constraints.txt`, unless the user's own machines take part, which are assumed to have the versions of this one.

    Attributes:
        local_torch: the version of torch on this machine.
        last_torch: the newest release of torch that all of the machines can run, or None without a limit.
        compared: the resulting version of each package, as clusters compare it.
        replacements: the requirements that replace pins of `constraints.txt`.
    """

    def __init__(self, topology: Topology, installing: Sequence[Cluster], checkout: Path) -> None:
        self._checkout = checkout
        self._supported = _read_ranges(checkout)
        self._others = [cluster for cluster in topology.clusters if cluster not in installing]
        self._limiting = _find_limiting_cluster(topology, installing)
        self.local_torch = metadata.version("torch")
        self.last_torch = last_release(self._limiting) if self._limiting else None
        major, minor = min(filter(None, [release_of(self.local_torch), self.last_torch]))
        self.compared = {"torch": f"{major}.{minor}", **_read_locked_versions(checkout)}
        self.replacements: list[str] = []
        if not all(cluster.is_on_platform for cluster in self._others):
            for package in _LOCKED_PACKAGES:
                self._adopt_local_version(package)

    def _adopt_local_version(self, package: str) -> None:
        version = _local_version(package)
        if version is None or version == self.compared[package]:
            return
        if self._supported[package].contains(version, prereleases=False):  # PyPI has no development versions
            self.compared[package] = version
            self.replacements.append(f"{package}=={version}")

    def find_conflicts(self) -> Iterator[str]:
        """Yield each reason why the jobs would fail with the packages of this machine, and its remedy."""
        local = [cluster.name for cluster in self._others if cluster.is_local]
        supported = self._supported["torch"]
        accepts_earlier_release = not local and Version(self.local_torch).is_prerelease
        if self.compared["torch"] not in supported and not accepts_earlier_release:
            yield (
                f"the jobs cannot install this machine's torch {self.local_torch}, which is not supported; run "
                f"`pip install 'torch{supported}'`"
            )
        for package, version in self.compared.items():
            if local and (own := _local_version(package)) != version:
                yield (
                    f"cluster {local[0]} runs on this machine with {package} {own or 'missing'}, but the jobs install "
                    f"{version}{self._explain(package)}; run `pip install {shlex.quote(self._requirement(package))}`"
                )

    def _explain(self, package: str) -> str:
        if package != "torch" or self._limiting is None:
            return ""
        cluster = self._limiting
        return f", the newest release for the {cluster.accelerator} of cluster {cluster.name} with any driver"

    def _requirement(self, package: str) -> str:
        if package == "torch":
            return torch_requirement(self.local_torch, self.last_torch)
        return str(self._checkout) if package == "moe_fragment" else f"{package}=={self.compared[package]}"

    def find_unchecked_clusters(self) -> Iterator[str]:
        """Yield a warning for each cluster whose versions are unknown here."""
        for cluster in self._others:
            if not cluster.is_local:
                place = "its image" if cluster.is_on_platform else "its hosts"
                yield (
                    f"cluster {cluster.name} can join only with {describe_versions(self.compared)}, which the other "
                    f"clusters install; check {place}"
                )


def describe_versions(versions: Mapping[str, str]) -> str:
    """Format the versions of packages for a message."""
    return ", ".join(f"{package} {version}" for package, version in versions.items())


def _find_limiting_cluster(topology: Topology, installing: Sequence[Cluster]) -> Cluster | None:
    """Return the cluster whose GPUs may need the oldest torch. A fleet of one machine has nothing to agree on."""
    if len(topology.clusters) == 1 and not topology.clusters[0].is_multinode:
        return None
    limits = [(last, cluster) for cluster in installing if (last := last_release(cluster))]
    return min(limits, key=lambda limit: limit[0])[1] if limits else None


def _local_version(package: str) -> str | None:
    try:
        return compared_version(package, metadata.version(package))
    except metadata.PackageNotFoundError:
        return None


def _read_locked_versions(checkout: Path) -> dict[str, str]:
    constraints = (checkout / "constraints.txt").read_text(encoding="utf-8")
    pins = dict(re.findall(r"^([\w-]+)==(\S+)", constraints, re.MULTILINE))
    module = (checkout / "moe_fragment" / "_version.py").read_text(encoding="utf-8")
    (own,) = re.findall(r'__version__ = "(.+)"', module)
    return {**{package: pins[package] for package in _LOCKED_PACKAGES}, "moe_fragment": own}


def _read_ranges(checkout: Path) -> dict[str, SpecifierSet]:
    project = tomllib.loads((checkout / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    return {
        requirement.name: requirement.specifier for requirement in map(Requirement, project["dependencies"])
    }
