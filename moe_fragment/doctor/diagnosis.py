"""Runs the checks of `moe-fragment doctor` on this host.

The machine and the installed software are always checked. If a config is given, further checks test whether this host
can run it.
"""

from __future__ import annotations

import os
import platform
import shutil
import socket
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, dataclass, replace
from functools import partial
from importlib import metadata
from pathlib import Path
from typing import Any

import psutil

from moe_fragment.coordination.versions import COMPARED_PACKAGES
from moe_fragment.doctor.background import run_in_thread
from moe_fragment.doctor.checks import all_checks, quick_checks
from moe_fragment.doctor.context import CheckContext
from moe_fragment.doctor.finding import Finding, skipped
from moe_fragment.doctor.firewall import FirewallRule, firewall_rules
from moe_fragment.doctor.link_comparison import measure
from moe_fragment.doctor.link_measurement import LinkMeasurement
from moe_fragment.doctor.probe import Probe
from moe_fragment.doctor.runner import by_severity, run_checks
from moe_fragment.schema import ConfigError
from moe_fragment.settings.experts import MASKING_COST
from moe_fragment.settings.fleet import FleetConfig
from moe_fragment.settings.recipe import Recipe, load_config
from moe_fragment.topology import Host

_QUICK_S = 5.0
_WRAP_UP_S = 0.5
"""Time reserved for the remaining checks after the subprocess that imports torch has timed out."""


@dataclass(frozen=True, kw_only=True)
class Diagnosis:
    """The result of running all checks on one host."""

    host: str
    clusters: tuple[str, ...]
    """Names of the clusters that run on this host."""
    facts: dict[str, Any]
    """Package versions and hardware resources of the host."""
    findings: tuple[Finding, ...]
    """The problems found, most severe first."""
    way: LinkMeasurement | None
    """The measured bandwidth and latency to another host, if a measurement was requested. Also available as `link`."""
    checks: int
    """Number of checks that were run."""
    took_s: float
    notes: tuple[str, ...] = ()
    """Informational messages, such as settings that were resolved automatically."""
    firewall: tuple[FirewallRule, ...] = ()
    """The inbound ports that the fleet's hosts need."""

    @property
    def link(self) -> LinkMeasurement | None:
        """The measured bandwidth and latency to another host, if a measurement was requested."""
        return self.way

    @property
    def can_run(self) -> bool:
        """Whether all required checks completed without an error."""
        return not any(finding.severity == "error" or finding.skipped for finding in self.findings)

    def as_json(self) -> dict[str, Any]:
        """Return the report as JSON data, with the host's current time so that `compare` can detect clock skew."""
        return {**asdict(self), "can_run": self.can_run, "time_s": time.time()}


def diagnose(
    path: Path | None = None,
    overrides: Sequence[str] = (),
    *,
    cluster: str | None = None,
    coordinator: str | None = None,
    within_s: float = 600.0,
    listen: str | None = None,
    call: str | None = None,
    wait_s: float = 120.0,
    progress: Callable[[str], None] | None = None,
) -> Diagnosis:
    """Run all checks on this host and return the findings.

    Args:
        path: a recipe or fleet config; None checks only the host and the installation.
        overrides: config changes of the form `section.field=value`.
        cluster: the cluster that runs here; defaults to those whose hosts include this machine.
        coordinator: `host:port`; defaults to the one in the topology.
        within_s: time limit for all checks.
        listen, call: `host:port` to listen at or connect to, to measure the link to a `doctor` on another host.
        wait_s: how long `listen` waits for a connection.
        progress: called periodically with a message that names the unfinished checks.

    Raises:
        ConfigError: the config is invalid or has no such cluster.
    """
    began_s = time.monotonic()
    recipe = None if path is None else load_config(path, overrides)
    if recipe is not None and cluster is not None:
        recipe.fleet().index(cluster)
    chosen = None if cluster is None else [cluster]
    names = chosen or (list(recipe.fleet().names) if recipe else [])
    limit_s = within_s - _WRAP_UP_S
    probe = Probe(path if isinstance(recipe, Recipe) else None, overrides, names, limit_s)
    context = CheckContext(
        recipe, clusters=chosen, coordinator=coordinator, limit_s=limit_s, probe=probe.result
    )
    way, checks = None, all_checks()
    # Measure concurrently with the checks, because the other host is waiting.
    link = partial(measure, context, at=listen, to=call, wait_s=wait_s)
    measured = run_in_thread(link) if listen or call else None
    try:
        findings = run_checks(context, checks, within_s, progress)
    finally:
        probe.close()
    if measured is not None:
        way, link_findings = measured.result()
        findings = by_severity([*link_findings, *findings])
    if recipe is not None and not context.clusters:
        findings.append(_no_cluster_finding(recipe))
    notes = tuple((probe.result("model") or {}).get("notes", ()))
    if recipe is not None and recipe.script:
        notes = ("the script's model, data and memory use are not checked", *_script_failure_notes(recipe))
    return Diagnosis(
        host=socket.gethostname(),
        clusters=tuple(spec.name for spec in context.clusters),
        facts=_facts(context),
        findings=tuple(findings),
        way=way,
        checks=len(checks) + bool(listen or call),
        took_s=time.monotonic() - began_s,
        notes=notes,
        firewall=() if recipe is None else tuple(firewall_rules(recipe, context.coordinator)),
    )


def before_start(
    recipe: FleetConfig,
    cluster: str | None = None,
    hosts: Sequence[Host] | None = None,
    *,
    say: Callable[[str], None] | None,
) -> None:
    """Run the quick checks before starting clusters on this host, without importing torch.

    Args:
        cluster: the cluster to check; None checks all local clusters.
        hosts: replaces the cluster's hosts in the topology; empty means this machine only.
        say: receives warnings; None discards them.

    Raises:
        ConfigError: a check failed. The message lists each problem and its fix.
    """
    # Remote clusters are checked on their own hosts, so their names are not resolved here.
    local = [spec.name for spec in recipe.fleet().clusters if spec.is_local]
    context = CheckContext(
        recipe,
        clusters=local if cluster is None else [cluster],
        hosts=hosts,
        limit_s=_QUICK_S,
        is_join=cluster is not None,
    )
    findings = run_checks(context, quick_checks(), _QUICK_S)
    if errors := [f"{finding.message}; {finding.fix}" for finding in findings if finding.severity == "error"]:
        raise ConfigError("\n".join(errors))
    for finding in findings:
        if finding.severity == "warning" and say is not None:
            say(f"warning: {finding.message}; {finding.fix}")


def _script_failure_notes(config: FleetConfig) -> Iterator[str]:
    """Yield notes that tell the user what happens to the run if a cluster is lost.

    The notes are for runs with a custom training script. They rely only on the config, because the model is unknown
    until the script builds it.
    """
    experts, topology = config.experts, config.fleet()
    if len(topology.names) == 1 or config.placement.policy == "replicated":
        return
    if config.min_clusters == len(topology.names):
        response = "save and stop (fabric.min_clusters)"
    elif config.mode.on_cluster_loss == "roll_back":
        response = "wait for it, and then all clusters roll back to their last common checkpoint"
    elif config.mode.on_cluster_loss == "keep_replicas":
        response = "continue with the frozen replicas that they hold"
    elif config.mode.on_cluster_loss == "mask":
        response = "continue with its experts masked"
    elif config.mode.on_cluster_loss == "wait":
        response = "save and wait for it (experts.on_cluster_loss)"
    else:
        remote = "its expert backup" if config.backup_rates(topology.names[0]) else "any pretrained weights"
        source = "its checkpoint" if topology.is_local else remote
        response = (
            f"serve its experts from frozen replicas of {source} if they fit in memory, and otherwise wait"
        )
    yield f"if a cluster is lost, the others {response}"
    if experts.local_routing_setting or experts.on_cluster_loss == "mask":
        yield f"these settings mask experts, so do not use them with a pretrained model: {MASKING_COST}"


def _no_cluster_finding(recipe: FleetConfig) -> Finding:
    names = ", ".join(recipe.fleet().names)
    host = socket.gethostname()
    finding = skipped(
        f"none of the topology's hosts is {host}, so it is unknown which cluster runs here",
        f"pass --cluster with one of {names}",
    )
    return replace(finding, check="cluster", host=host)


def _facts(context: CheckContext) -> dict[str, Any]:
    versions: dict[str, str | None] = {}
    for name in COMPARED_PACKAGES:
        try:
            versions[name] = metadata.version(name)
        except metadata.PackageNotFoundError:
            versions[name] = None
    gpus = context.gpus()
    return {
        "versions": versions,
        "python": platform.python_version(),
        "cores": len(os.sched_getaffinity(0)),
        "memory_bytes": psutil.virtual_memory().total,
        "disk_free_bytes": shutil.disk_usage(Path.cwd()).free,
        "driver": gpus.driver,
        "gpus": [gpu.name for gpu in gpus.devices],
    }
