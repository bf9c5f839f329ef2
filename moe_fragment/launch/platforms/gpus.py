"""Identify the GPUs that a cluster's `accelerator` names."""

from __future__ import annotations

import re

from moe_fragment.planning.catalogue.accelerators import accelerators, find_accelerator
from moe_fragment.topology import Cluster

_AMD_NAME = re.compile(r"amd|instinct|radeon|^(?:mi|rx|gfx)[-_ ]?\d", re.IGNORECASE)
_WITH_ARM_HOST = re.compile(r"(?<![a-z])g[bh]\d|t4g", re.IGNORECASE)
"""NVIDIA's superchips with a Grace CPU, and the T4 of AWS's Graviton machines."""
_BLACKWELL = re.compile(r"G?B\d|RTX-(?:50[5-9]0|PRO)")
"""Matches names in the catalogue."""


def catalogue_name(cluster: Cluster) -> str | None:
    """Return the accelerator's name in the planner's catalogue, or None if it is not listed."""
    try:
        return find_accelerator(accelerators(), cluster.accelerator)
    except ValueError:
        return None


def gpu_vendor(cluster: Cluster) -> str | None:
    """Return the accelerator's vendor, or None for CPUs. An unlisted GPU is NVIDIA's, unless it has an AMD name."""
    if cluster.accelerator == "cpu":
        return None
    if name := catalogue_name(cluster):
        return accelerators()[name].vendor
    return "AMD" if _AMD_NAME.search(cluster.accelerator) else "NVIDIA"


def has_arm_host(cluster: Cluster) -> bool:
    """Return whether the accelerator comes only with ARM CPUs."""
    return bool(_WITH_ARM_HOST.search(catalogue_name(cluster) or cluster.accelerator))


def may_be_blackwell(cluster: Cluster) -> bool:
    """Return whether an NVIDIA GPU is of the Blackwell generation, or is unlisted and not known to be old."""
    name = catalogue_name(cluster)
    return cluster.has_native_bf16 if name is None else bool(_BLACKWELL.match(name))
