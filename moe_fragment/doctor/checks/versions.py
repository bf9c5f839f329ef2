"""Check that the installed dependencies have supported versions and can be imported."""

from __future__ import annotations

from collections.abc import Iterator
from importlib import metadata

from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet
from packaging.version import InvalidVersion, Version

from moe_fragment.doctor.context import CheckContext
from moe_fragment.doctor.finding import MORE_TIME, Finding, error, skipped, unknown, warning
from moe_fragment.doctor.registry import check

_WATCHED = ("torch", "deepspeed", "transformers", "peft", "datasets", "safetensors", "tokenizers")
"""Dependencies whose versions matter because ranks use their internals or file formats."""


@check(quick=True)
def versions(_context: CheckContext) -> Iterator[Finding]:
    """Check that each key dependency is installed in a version that moe_fragment supports."""
    try:
        ranges = metadata.requires("moe_fragment") or []
    except metadata.PackageNotFoundError:
        yield unknown(
            "moe_fragment is not installed, so its required versions are unknown",
            "in its source directory, run: pip install -e .",
        )
        return
    for requirement in map(Requirement, ranges):
        name = requirement.name
        bounds = requirement.specifier
        if name not in _WATCHED or requirement.marker is not None:
            continue
        fix = f"pip install '{name}{bounds}'"
        try:
            version = metadata.version(name)
        except metadata.PackageNotFoundError:
            yield error(f"{name} is not installed", fix)
            continue
        if not _is_within(version, bounds):
            yield warning(
                f"{name} {version} is outside the supported range ({bounds}), and internals that moe_fragment "
                "uses may have changed",
                fix,
            )


@check()
def trainer(context: CheckContext) -> Iterator[Finding]:
    """Check that the training code can be imported, along with the private DeepSpeed and transformers APIs it uses."""
    probed = context.probe("trainer")
    if probed is None:
        yield skipped(
            "importing torch, transformers and DeepSpeed timed out; the first import after a reboot, or from a "
            "network drive, may take a minute",
            MORE_TIME,
        )
    elif probed["refused"]:
        yield error(
            f"ranks cannot start: {probed['refused']}",
            "reinstall moe_fragment with its dependencies; `pip check` lists conflicting packages",
        )


def _is_within(version: str, bounds: SpecifierSet) -> bool:
    """Return whether pip would keep an installed version, which may be a pre-release."""
    try:
        return bounds.contains(Version(version), prereleases=True)
    except InvalidVersion:
        return False
