"""Catalogues of accelerators, network links and models. Every entry has a source and a date."""

from moe_fragment.planning.catalogue.accelerators import Accelerator, accelerators, find_accelerator
from moe_fragment.planning.catalogue.links import RegionLink, links, topology_links
from moe_fragment.planning.catalogue.models import PublicModel, models

__all__ = [
    "Accelerator",
    "PublicModel",
    "RegionLink",
    "accelerators",
    "find_accelerator",
    "links",
    "models",
    "topology_links",
]
