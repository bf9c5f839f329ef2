"""Benchmark a fleet's compute and network, and write the results into its topology."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from ruamel.yaml import YAMLError

from moe_fragment.launch.fleet import launch
from moe_fragment.launch.recipe_files import topology_file, yaml_editor
from moe_fragment.run_directory import read_profile
from moe_fragment.schema import ConfigError
from moe_fragment.settings.activation_checkpointing import Level
from moe_fragment.settings.recipe import Recipe
from moe_fragment.topology import Cluster, Link, Topology
from moe_fragment.topology.link import is_for_all
from moe_fragment.topology.measurements import MeasuredCompute, MeasuredLink, MeasuredRate

_TERA = 1e12


def measure_fleet(path: Path, overrides: Sequence[str], *, quiet: bool) -> tuple[Topology, Path]:
    """Benchmark a recipe's fleet. Return the topology updated with the results, and the file that defines it."""
    recipe = Recipe.load(path, overrides)
    # A plan must hold if the run falls back to eager mode.
    profile_overrides = [f"name={recipe.name}-profile", "train.profile_only=true", "model.compile=false"]
    launch(path, [*overrides, *profile_overrides], quiet=quiet)
    run = recipe.run_directory.with_name(f"{recipe.name}-profile")
    topology = recipe.fleet()
    results = {name: read_profile(run / name) for name in topology.names}
    recomputed = recipe.model.activation_checkpointing
    clusters = tuple(
        _measured_cluster(cluster, results[cluster.name], recomputed) for cluster in topology.clusters
    )
    links = tuple(_measured_link(link, results[link.source]) for link in topology.links)
    return topology.model_copy(update={"clusters": clusters, "links": links}), topology_file(path, overrides)


def _measured_cluster(cluster: Cluster, results: Mapping[str, Any], recomputed: Level) -> Cluster:
    measured = MeasuredCompute(
        as_of=results["as_of"],
        dtype=results["dtype"],
        matmul_tflops=float(f"{results['matmul_flops'] / _TERA:.4g}"),
        step_s_per_token=results["step_s_per_token"] and float(f"{results['step_s_per_token']:.4g}"),
        step_model=results["model"] if results["step_s_per_token"] else None,
        step_recomputed=recomputed if results["step_s_per_token"] else None,
    )
    rate = results["local_bytes_per_s"]
    bandwidth_field = "bandwidth_bytes_per_s" if len(cluster.hosts) > 1 else "node_bytes_per_s"
    return cluster.model_copy(
        update={"measured": measured, **({bandwidth_field: _rounded(rate)} if rate else {})}
    )


def _measured_link(link: Link, results: Mapping[str, Any]) -> Link:
    link_results = results["links"].get(link.target)
    if link_results is None:
        return link
    rates = tuple(
        MeasuredRate(
            size_bytes=rate["bytes"], streams=rate["streams"], bytes_per_s=_rounded(rate["bytes_per_s"])
        )
        for rate in link_results["rates"]
    )
    measured = MeasuredLink(
        as_of=results["as_of"], bandwidth=rates, rtt_s=float(f"{link_results['rtt_s']:.3g}")
    )
    return link.model_copy(update={"measured": measured})


def _rounded(bytes_per_s: float) -> float:
    """Return the rate in bytes/s, rounded so that it has three significant digits when shown in bits/s."""
    return float(f"{bytes_per_s * 8:.3g}") / 8


def write_into(path: Path, measured: Topology) -> None:
    """Write the measurements into a topology or recipe file, preserving its other content and comments."""
    editor = yaml_editor()
    try:
        data = editor.load(path.read_text(encoding="utf-8"))
        mapping = data if "clusters" in data else data["topology"]
        for entry in mapping["clusters"]:
            cluster = measured.clusters[measured.index(entry["name"])].write()
            entry.update(
                {
                    name: cluster[name]
                    for name in ("bandwidth", "node_bandwidth", "measured")
                    if name in cluster
                }
            )
        if measured.links:
            mapping["links"][:] = _measured_links(mapping["links"], measured)
        with path.open("w", encoding="utf-8") as file:
            editor.dump(data, file)
    except (OSError, YAMLError, KeyError, TypeError) as error:
        reason = f"the key {error} is missing" if isinstance(error, KeyError) else str(error)
        raise ConfigError(
            f"{path}: cannot write the measurements ({reason}); omit --write to print them"
        ) from None


def _measured_links(entries: Sequence[Any], measured: Topology) -> list[Any]:
    """Return the entries of a topology file's `links` list, updated with the values from `measured`.

    A default entry for all cluster pairs (`between: all`) is kept, and each link that it covers gets its own entry.
    """
    explicit = [
        part for entry in entries if not is_for_all(entry) for part in _directed_entries(entry, measured)
    ]
    given = {(entry["from"], entry["to"]) for entry in explicit}
    for link in measured.links:
        if (link.source, link.target) not in given:
            mapping = link.write()
            explicit.append({"from": mapping.pop("source"), "to": mapping.pop("target"), **mapping})
    return [*filter(is_for_all, entries), *explicit]


def _directed_entries(entry: Any, measured: Topology) -> Iterator[Any]:
    """Add the benchmark results from `measured` to one entry of a topology file's `links` list.

    Yield one entry per direction. A two-way entry (`between`) thus becomes two entries with `from` and `to`.
    """
    if "between" not in entry:
        entry["measured"] = measured.link(entry["from"], entry["to"]).write()["measured"]
        yield entry
        return
    first, second = entry["between"]
    rest = {name: value for name, value in entry.items() if name not in ("between", "measured")}
    for source, target in ((first, second), (second, first)):
        results = measured.link(source, target).write()["measured"]
        yield {"from": source, "to": target, **rest, "measured": results}
