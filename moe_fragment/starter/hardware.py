"""Builds the topology of a new recipe from a file, from `--cluster` options, or from this machine's devices."""

from __future__ import annotations

import contextlib
import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import combinations, groupby
from pathlib import Path
from typing import Any

import torch

from moe_fragment.planning.catalogue.links import INTERNET_USD_PER_GB, topology_links
from moe_fragment.schema import ConfigError, dump_yaml
from moe_fragment.shipped import home
from moe_fragment.starter.cluster_option import catalogue_name, parse_cluster
from moe_fragment.topology import Topology

_LOOPBACK = {"bandwidth": "20 Gbit/s", "rtt": "0.1 ms"}
_SAME_REGION = {"bandwidth": "10 Gbit/s", "rtt": "1 ms"}
_INTERNET = {"bandwidth": "1 Gbit/s", "rtt": "60 ms"}
_VARIANTS = ("pcie", "nvl", "32gb", "40gb")
_HEADING = """\
# Link speeds, prices and interruption rates are typical values, not measurements of these machines.
# After a change, plan again with `moe-fragment init NEW_DIRECTORY --topology THIS_FILE ...`.
"""


@dataclass(frozen=True)
class Hardware:
    """The clusters of a new recipe."""

    topology: Topology
    text: str
    """The contents of the topology file."""
    is_given: bool
    """Whether the user named the clusters. Otherwise they are on this machine, and may stand in for the real ones."""
    notes: tuple[str, ...] = ()


def find_hardware(topology: Path | None, options: Sequence[str]) -> Hardware:
    """Return the clusters of a topology file or of `--cluster` options; by default, those of this machine.

    Raises:
        ConfigError: the file or an option is invalid, or both are given.
    """
    if topology is not None:
        if options:
            raise ConfigError("--cluster: cannot be combined with --topology; add the cluster to that file")
        loaded = Topology.load(topology)
        return Hardware(loaded, dump_yaml(loaded.to_dict()), is_given=True)
    if clusters := [parse_cluster(option) for option in options] or _local_gpu_clusters():
        return _connect(clusters, is_given=bool(options))
    path = home() / "recipes" / "starter" / "topology.yaml"
    note = "this machine has no GPU, so the recipe uses two CPU clusters; name your machines with --cluster"
    return Hardware(Topology.load(path), path.read_text(encoding="utf-8"), is_given=False, notes=(note,))


def _local_gpu_clusters() -> list[dict[str, Any]]:
    """Return one cluster for each run of identical GPUs, in the order in which `launch` assigns them."""
    devices = [torch.cuda.get_device_properties(index) for index in range(torch.cuda.device_count())]
    return [
        {
            "name": "local",
            "accelerator": _gpu_model(name),
            "processes": len(list(group)),
            "memory": f"{mib} MiB",
        }
        for (name, mib), group in groupby(devices, lambda device: (device.name, device.total_memory // 2**20))
    ]


def _gpu_model(driver_name: str) -> str:
    """Convert a name such as `NVIDIA H100 PCIe` to the catalogue's, if the model is listed."""
    words = re.split(r"[\s-]+", driver_name)
    position = next((index for index, word in enumerate(words) if re.search(r"\d", word)), None)
    if position is None or "Laptop" in words:
        return driver_name
    variants = [f"{words[position]}-{word}" for word in reversed(words) if word.lower() in _VARIANTS]
    prefixes = [" ".join(words[:end]) for end in range(len(words), position, -1)]
    return next(filter(None, map(catalogue_name, [*variants, *prefixes])), driver_name)


def _connect(clusters: list[dict[str, Any]], *, is_given: bool) -> Hardware:
    totals = Counter(cluster["name"] for cluster in clusters)
    seen = Counter[str]()
    for cluster in clusters:
        name = cluster["name"]
        seen[name] += 1
        if totals[name] > 1:
            cluster["name"] = f"{name}-{seen[name]}"
    fields = {"clusters": clusters}
    if links := [link for pair in combinations(clusters, 2) for link in _links(*pair)]:
        fields["links"] = links
    topology = Topology.from_dict(fields, where="--cluster")
    notes = []
    if links and not topology.is_local:
        notes.append("the link speeds in topology.yaml are assumed; if yours differ, use --topology")
    return Hardware(topology, _HEADING + dump_yaml(fields), is_given, tuple(notes))


def _links(first: dict[str, Any], second: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the catalogue's links between two clusters' regions, or else a typical link for their distance."""
    between = {"between": [first["name"], second["name"]]}
    regions = {cluster["name"]: cluster["region"] for cluster in (first, second) if "region" in cluster}
    if not {"start", "hosts"} & {*first, *second}:
        return [{**between, **_LOOPBACK}]
    if len(regions) < 2:
        return [{**between, **_INTERNET}]
    if first["region"] == second["region"]:
        return [{**between, **_SAME_REGION}]
    with contextlib.suppress(ConfigError):
        return topology_links(regions)
    return [{**between, **_INTERNET, "usd_per_gb": INTERNET_USD_PER_GB}]
