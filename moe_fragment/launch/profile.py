"""Has a fleet measure itself, and puts what it found into its topology."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from ruamel.yaml import YAML, YAMLError

from moe_fragment.launch.fleet import launch
from moe_fragment.run_directory import read_profile
from moe_fragment.schema import ConfigError, load_yaml
from moe_fragment.settings.recipe import Recipe
from moe_fragment.shipped import find
from moe_fragment.topology import Cluster, Link, Topology
from moe_fragment.topology.link import is_for_all
from moe_fragment.topology.measurements import MeasuredCompute, MeasuredLink, MeasuredRate

_TERA = 1e12


def measure_fleet(path: Path, overrides: Sequence[str], *, quiet: bool) -> tuple[Topology, Path]:
    """Start a fleet that measures instead of training.

    Args:
        path: of the recipe.
        overrides: changes to it.
        quiet: no progress.

    Returns:
        its topology with what was measured, and the file that the topology is in.

    Raises:
        ConfigError, LaunchError: see `launch`.
    """
    recipe = Recipe.load(path, overrides)
    own = [f"name={recipe.name}-profile", "train.only_measure=true"]
    launch(path, [*overrides, *own], quiet=quiet)
    run = recipe.run_directory.with_name(f"{recipe.name}-profile")
    topology = recipe.fleet()
    found = {name: read_profile(run / name) for name in topology.names}
    recomputed = recipe.model.activation_checkpointing
    clusters = tuple(_cluster(cluster, found[cluster.name], recomputed) for cluster in topology.clusters)
    links = tuple(_link(link, found[link.source]) for link in topology.links)
    return topology.model_copy(update={"clusters": clusters, "links": links}), _file_of(path, overrides)


def _cluster(cluster: Cluster, found: Mapping[str, Any], recomputed: bool) -> Cluster:
    measured = MeasuredCompute(
        as_of=found["as_of"],
        dtype=found["dtype"],
        matmul_tflops=float(f"{found['matmul_flops'] / _TERA:.4g}"),
        step_s_per_token=found["step_s_per_token"] and float(f"{found['step_s_per_token']:.4g}"),
        step_model=found["model"] if found["step_s_per_token"] else None,
        step_recomputed=recomputed if found["step_s_per_token"] else None,
    )
    rate = found["local_bytes_per_s"]
    inside = "bandwidth_bytes_per_s" if len(cluster.hosts) > 1 else "node_bytes_per_s"
    return cluster.model_copy(update={"measured": measured, **({inside: _rounded(rate)} if rate else {})})


def _link(link: Link, found: Mapping[str, Any]) -> Link:
    ways = found["links"].get(link.target)
    if ways is None:
        return link
    rates = tuple(
        MeasuredRate(
            size_bytes=rate["bytes"], streams=rate["streams"], bytes_per_s=_rounded(rate["bytes_per_s"])
        )
        for rate in ways["rates"]
    )
    measured = MeasuredLink(as_of=found["as_of"], bandwidth=rates, rtt_s=float(f"{ways['rtt_s']:.3g}"))
    return link.model_copy(update={"measured": measured})


def _rounded(bytes_per_s: float) -> float:
    """To what a measurement is worth, in bits."""
    return float(f"{bytes_per_s * 8:.3g}") / 8


def _file_of(path: Path, overrides: Sequence[str]) -> Path:
    """Where the topology is written: in a file of its own, or in the recipe."""
    recipe = find(path, "recipe")
    named, beside = load_yaml(recipe).get("topology"), recipe.parent
    for override in overrides:
        field, _, value = override.partition("=")
        if field == "topology":
            named, beside = value, Path()
    return find(named, "topology", beside) if isinstance(named, str) else recipe


def write_into(path: Path, measured: Topology) -> None:
    """Put what was measured into a file that has this topology, alone or in a recipe; all else stays as it is written.

    Raises:
        ConfigError: it cannot be changed.
    """
    editor = YAML()
    editor.preserve_quotes = True
    editor.width = 120
    try:
        data = editor.load(path.read_text(encoding="utf-8"))
        form = data if "clusters" in data else data["topology"]
        for entry in form["clusters"]:
            cluster = measured.clusters[measured.index(entry["name"])].write()
            entry.update(
                {
                    name: cluster[name]
                    for name in ("bandwidth", "node_bandwidth", "measured")
                    if name in cluster
                }
            )
        form["links"][:] = _measured_links(form["links"], measured)
        with path.open("w", encoding="utf-8") as file:
            editor.dump(data, file)
    except (OSError, YAMLError, KeyError, TypeError) as error:
        raise ConfigError(f"{path}: what was measured cannot be written into it ({error})") from None


def _measured_links(entries: Sequence[Any], measured: Topology) -> list[Any]:
    """Entries with their measurements; links that `between: all` stood for get entries of their own."""
    own = [part for entry in entries if not is_for_all(entry) for part in _measured_ways(entry, measured)]
    given = {(entry["from"], entry["to"]) for entry in own}
    for link in measured.links:
        if (link.source, link.target) not in given:
            form = link.write()
            own.append({"from": form.pop("source"), "to": form.pop("target"), **form})
    return [*filter(is_for_all, entries), *own]


def _measured_ways(entry: Any, measured: Topology) -> Iterator[Any]:
    """An entry with its measurement; two of them where both ways had one."""
    if "between" not in entry:
        entry["measured"] = measured.link(entry["from"], entry["to"]).write()["measured"]
        yield entry
        return
    first, second = entry["between"]
    rest = {name: value for name, value in entry.items() if name not in ("between", "measured")}
    for source, target in ((first, second), (second, first)):
        found = measured.link(source, target).write()["measured"]
        yield {"from": source, "to": target, **rest, "measured": found}
