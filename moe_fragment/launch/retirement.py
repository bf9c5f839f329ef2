"""Takes a cluster out of a run's recipe, or moves it to other hosts, for `moe-fragment retire`.

Everything that can be checked is checked on copies of the user's files, while the run goes on.
"""

from __future__ import annotations

import contextlib
import json
import shutil
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from moe_fragment.catalog.pieces import Catalog, Listing
from moe_fragment.catalog.restore import newest_state
from moe_fragment.catalog.states import find_states
from moe_fragment.launch import attach
from moe_fragment.launch.fleet import launch
from moe_fragment.launch.preflight import LaunchError, UnreachableError, validate_recipe
from moe_fragment.launch.recipe_files import topology_file, yaml_editor
from moe_fragment.launch.remote.connection import AgentConnection
from moe_fragment.launch.remote.survey import survey_sites
from moe_fragment.run_directory import lock_holder, saved_steps, stored_clusters
from moe_fragment.schema import ConfigError
from moe_fragment.settings.cluster_list import check_change
from moe_fragment.settings.fleet import FleetConfig
from moe_fragment.settings.recipe import load_config
from moe_fragment.shipped import find, shipped
from moe_fragment.topology import Cluster
from moe_fragment.topology.address import split_address

_FIELDS_BY_CLUSTER = {
    "data": ("mixture",),
    "deepspeed": ("clusters",),
    "experts": ("expert_parallel", "local_parallel"),
    "placement": ("capacities", "failed_over", "adopted", "reset_experts"),
    "train": ("shares",),
}
"""The fields of each section that can be a list of cluster names, or a mapping with such keys."""
_DOMAIN_FIELDS = ("path", "files", "eval_files")


@dataclass(frozen=True, kw_only=True)
class Retirement:
    """A request to retire a cluster's machines."""

    recipe: Path
    overrides: Sequence[str]
    cluster: str
    hosts: Sequence[str] = ()
    """The ssh hosts that replace them. Without any, the cluster is removed."""
    from_backup: bool = False
    """Whether the machines are gone, so that the experts may come from an older copy."""


def retire(request: Retirement, *, quiet: bool, report: Callable[[str], object]) -> list[str]:
    """Edit the user's files, and return the overrides with which to launch the run. The call can be repeated.

    Raises:
        ConfigError: the run cannot continue that way. Nothing has changed.
        LaunchError: a host is unreachable, or the experts could not be handed over. No file has changed.
    """
    config = load_config(request.recipe, request.overrides)
    overrides = [*request.overrides]
    if request.from_backup and not request.hosts:
        overrides.append(f"placement.retire_from_backup={json.dumps([request.cluster])}")
    if _is_edited(request, config):
        return overrides
    if request.cluster not in config.fleet().names:
        known = ", ".join(map(_describe_cluster, config.fleet().clusters))
        raise ConfigError(f"unknown cluster {request.cluster!r}, expected one of {known}")
    if not any(stored_clusters(config.run_directory / name) for name in config.fleet().names):
        raise ConfigError(f"{config.run_directory} holds no run; edit the topology instead")
    with _edited_copies(request, config) as (copies, changed):
        if not request.from_backup:
            _check_retiring_hosts(_cluster(config, request.cluster))
        listings, unreachable = survey_sites(changed)
        _check_remaining_hosts(request, unreachable)
        if request.from_backup and not unreachable:  # An unreachable cluster might hold the backup.
            _check_backup(request, changed, listings)
        if request.hosts:
            _stop_and_hand_over(request, config, quiet=quiet)
        for path, copy in copies.items():
            copy.replace(path.resolve())
            report(f"updated {path}")
    return overrides


def _is_edited(request: Retirement, config: FleetConfig) -> bool:
    """Return whether an earlier call has already changed the files."""
    topology = config.fleet()
    if request.cluster not in topology.names:
        return not request.hosts and request.cluster in stored_clusters(
            config.run_directory / request.cluster
        )
    return bool(request.hosts) and _ssh_hosts(_cluster(config, request.cluster)) == [*request.hosts]


def _cluster(config: FleetConfig, name: str) -> Cluster:
    topology = config.fleet()
    return topology.clusters[topology.index(name)]


def _describe_cluster(cluster: Cluster) -> str:
    hosts = _ssh_hosts(cluster)
    return f"{cluster.name} (on {hosts[0]})" if hosts else cluster.name


def _ssh_hosts(cluster: Cluster) -> list[str]:
    if cluster.start is not None and cluster.start.ssh is not None and not cluster.hosts:
        return [cluster.start.ssh]
    return [host.host for host in cluster.hosts]


@contextlib.contextmanager
def _edited_copies(
    request: Retirement, config: FleetConfig
) -> Iterator[tuple[dict[Path, Path], FleetConfig]]:
    """Yield an edited copy of each file that changes, and their validated settings."""
    recipe = find(request.recipe, "recipe")
    topology = topology_file(request.recipe, request.overrides)
    editor = yaml_editor()
    texts = {path: path.read_text(encoding="utf-8") for path in (topology, recipe) if path.is_file()}
    documents = {path: editor.load(text) for path, text in texts.items()}
    fields = documents[recipe].get("topology") if topology == recipe else documents.get(topology)
    if not isinstance(fields, dict) or any(each.startswith("topology.") for each in request.overrides):
        raise ConfigError(
            "topology: cannot be edited, because it is given on the command line; put it in a file"
        )
    _check_coordinator(config, request.cluster)
    if request.hosts:
        _replace_hosts(fields, _cluster(config, request.cluster), request.hosts)
    else:
        check_change(config, [name for name in config.fleet().names if name != request.cluster])
        _remove_cluster(fields, documents[recipe], request.cluster)
    edited = [path for path, document in documents.items() if document != editor.load(texts[path])]
    if examples := set(edited) & {*shipped("recipe").values(), *shipped("topology").values()}:
        raise ConfigError(f"{min(examples)} is an example of the package; launch the run from a copy of it")
    copies = {path: path.resolve().with_name(f".edited-{path.name}") for path in edited}
    try:
        for path, copy in copies.items():
            with copy.open("w", encoding="utf-8") as file:
                editor.dump(documents[path], file)
            shutil.copymode(path, copy)
        overrides = [*request.overrides, f"name={json.dumps(config.name)}"]
        if topology != recipe:
            overrides.append(f"topology={json.dumps(str(copies[topology]))}")
        changed = load_config(copies.get(recipe, recipe), overrides)
        if not request.hosts and not changed.script:
            validate_recipe(copies.get(recipe, recipe), overrides)
        yield copies, changed
    finally:
        for copy in copies.values():
            copy.unlink(missing_ok=True)


def _check_coordinator(config: FleetConfig, name: str) -> None:
    cluster = _cluster(config, name)
    address = config.fleet().coordinator
    hosts = {host.rpartition("@")[2] for host in _ssh_hosts(cluster)} | {cluster.address}
    if address is not None and cluster.hosts and split_address(address)[0] in hosts:
        raise ConfigError(
            f"topology.coordinator: {address} is a host of cluster {name}; set the address of one that stays, and "
            "repeat the command"
        )


def _replace_hosts(topology: dict[str, Any], cluster: Cluster, hosts: Sequence[str]) -> None:
    entry = next(entry for entry in topology["clusters"] if entry["name"] == cluster.name)
    by_hand = "stop the run, edit the topology and launch it again"
    if not (before := _ssh_hosts(cluster)):
        raise ConfigError(f"--replace-with: cluster {cluster.name} is not started over ssh; {by_hand}")
    if len(hosts) != len(before):
        raise ConfigError(
            f"--replace-with: expected {len(before)} for cluster {cluster.name}, got {len(hosts)} hosts"
        )
    if fixed := [field for field in ("address", "advertised_address", "hostfile") if field in entry]:
        raise ConfigError(
            f"--replace-with: the {fixed[0]} of cluster {cluster.name} would change too; {by_hand}"
        )
    if not cluster.hosts:
        entry["start"]["ssh"] = hosts[0]
        return
    if cluster.start is not None and cluster.start.ssh is not None:
        raise ConfigError(f"--replace-with: cluster {cluster.name} has both hosts and start.ssh; {by_hand}")
    for host, name in zip(entry["hosts"], hosts, strict=True):
        host["host"] = name


def _remove_cluster(topology: dict[str, Any], recipe: dict[str, Any], name: str) -> None:
    _remove_entries(topology["clusters"], lambda entry: entry["name"] == name)
    _remove_entries(topology.get("links") or [], lambda link: name in _endpoints(link))
    owners = [(recipe.get(section) or {}, fields) for section, fields in _FIELDS_BY_CLUSTER.items()]
    domains = (recipe.get("data") or {}).get("domains") or {}
    owners += [(domain, _DOMAIN_FIELDS) for domain in domains.values()]
    for owner, fields in owners:
        for value in map(owner.get, fields) if isinstance(owner, dict) else ():
            if isinstance(value, dict):
                value.pop(name, None)
            elif isinstance(value, list):
                _remove_entries(value, lambda entry: entry == name)


def _remove_entries(entries: list[Any], matches: Callable[[Any], bool]) -> None:
    for index in reversed(range(len(entries))):  # Deleting in place keeps the comments of the other entries.
        if matches(entries[index]):
            del entries[index]


def _endpoints(link: dict[str, Any]) -> list[Any]:
    between = link.get("between")
    return between if isinstance(between, list) else [link.get("from"), link.get("to")]


def _check_retiring_hosts(cluster: Cluster) -> None:
    """Raise `LaunchError` unless the cluster can be started to hand its experts over."""
    if cluster.is_local:
        return
    try:
        with AgentConnection(cluster, {}):
            pass
    except UnreachableError as error:
        raise LaunchError(
            f"{error}\nNothing has changed. If its machines are gone for good, add --from-backup to continue "
            "with the latest copy of its experts"
        ) from None


def _check_remaining_hosts(request: Retirement, unreachable: Mapping[str, LaunchError]) -> None:
    """Raise `LaunchError` if the change needs an unreachable cluster."""
    for name, error in unreachable.items():
        if name == request.cluster or not (request.hosts and request.from_backup):
            raise LaunchError(f"{error}\nNothing has changed. That cluster must take part")


def _check_backup(request: Retirement, changed: FleetConfig, listings: Sequence[Listing]) -> None:
    """Raise `ConfigError` if the hosts of the changed fleet lack some experts."""
    name = request.cluster
    if changed.remote_storage_path is not None or (request.hosts and name in changed.placement.reset_experts):
        return
    known = frozenset(listing.cluster for listing in listings if listing.pieces)
    state = newest_state(find_states(Catalog(tuple(listings), known)))
    if state is None or not state.missing:
        return
    collected = saved_steps(changed.run_directory / name)
    copy = f", such as {changed.run_directory / name} with step {max(collected):,}," if collected else ""
    raise ConfigError(
        f"no other cluster has a backup of the experts of cluster {name}. Nothing has changed. Put a copy of its run "
        f"directory{copy} on another host, and name that host with --replace-with"
    )


def _stop_and_hand_over(request: Retirement, config: FleetConfig, *, quiet: bool) -> None:
    """Leave an exact copy of the cluster's experts with another cluster, from which the new hosts restore them."""
    has_bucket = config.remote_storage_path is not None
    is_needed = not (request.from_backup or has_bucket)
    if len(config.fleet().names) == 1 and not has_bucket:
        raise ConfigError(
            f"no other cluster can pass the model on; stop the run, copy {config.run_directory} to the new hosts, and "
            "edit the topology"
        )
    if is_needed and config.fixed_clusters_reason:
        raise ConfigError(
            f"nothing can be handed over, because {config.fixed_clusters_reason}; add --from-backup"
        )
    if lock_holder(config.run_directory) is not None:
        attach.stop(config, quiet=quiet)
    if is_needed:
        hand_over = f"placement.hand_over={json.dumps([request.cluster])}"
        launch(request.recipe, [*request.overrides, hand_over], quiet=quiet)
