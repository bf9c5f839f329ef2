"""All checks on one host: with a recipe what that needs here, without one the machine and the installation."""

from __future__ import annotations

import os
import platform
import shutil
import socket
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, replace
from functools import partial
from importlib import metadata
from pathlib import Path
from typing import Any

import psutil

from moe_fragment.doctor.background import begin
from moe_fragment.doctor.context import Subject
from moe_fragment.doctor.finding import Finding, skipped
from moe_fragment.doctor.link_comparison import measure
from moe_fragment.doctor.link_measurement import LinkTest
from moe_fragment.doctor.probe import Probe
from moe_fragment.doctor.registry import all_checks, quick_checks
from moe_fragment.doctor.runner import by_severity, examine
from moe_fragment.schema import ConfigError
from moe_fragment.settings.recipe import Recipe
from moe_fragment.topology import Host

COMPARED = ("moe_fragment", "torch", "transformers", "deepspeed")
"""Packages whose versions clusters compare when they join."""
_QUICK_S = 5.0
_LAST_WORDS_S = 0.5
"""What is left to checks once torch is given up."""


@dataclass(frozen=True, kw_only=True)
class Diagnosis:
    """What was found on a host."""

    host: str
    clusters: tuple[str, ...]
    """Those of the recipe that run here."""
    facts: dict[str, Any]
    """Versions, and what the host has."""
    findings: tuple[Finding, ...]
    """The worst first."""
    way: LinkTest | None
    """To another host, if that was asked for."""
    checks: int
    """How many were made."""
    took_s: float
    notes: tuple[str, ...] = ()
    """Settings that were resolved automatically."""

    @property
    def can_run(self) -> bool:
        """Whether all required checks completed without an error."""
        return not any(finding.severity == "error" or finding.skipped for finding in self.findings)

    def as_json(self) -> dict[str, Any]:
        """Plain data; the time is that of the host when this is called, see `together`."""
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
    """Look at this host.

    Args:
        path: the recipe; None for the host and the installation alone.
        overrides: changes to it.
        cluster: which one runs here; default those whose hosts say so.
        coordinator: `host:port`; default the topology's.
        within_s: longest time for all checks.
        listen, call: `host:port` to measure the way to another host at, see `link`.
        wait_s: longest wait for a call.
        progress: called periodically with a message that names the unfinished checks.

    Raises:
        ConfigError: the recipe is wrong, or has no such cluster.
    """
    began_s = time.monotonic()
    recipe = None if path is None else Recipe.load(path, overrides)
    if recipe is not None and cluster is not None:
        recipe.fleet().index(cluster)
    chosen = None if cluster is None else [cluster]
    names = chosen or (list(recipe.fleet().names) if recipe else [])
    limit_s = within_s - _LAST_WORDS_S
    probe = Probe(path, overrides, names, limit_s)
    subject = Subject(recipe, clusters=chosen, coordinator=coordinator, limit_s=limit_s, told=probe.told)
    way, checks = None, all_checks()
    # Beside the checks: whoever is at the other end waits.
    link = partial(measure, subject, at=listen, to=call, wait_s=wait_s)
    measured = begin(link) if listen or call else None
    try:
        findings = examine(subject, checks, within_s, progress)
    finally:
        probe.close()
    if measured is not None:
        way, more = measured.result()
        findings = by_severity([*more, *findings])
    if recipe is not None and not subject.clusters:
        findings.append(_nobody_here(recipe))
    return Diagnosis(
        host=socket.gethostname(),
        clusters=tuple(each.name for each in subject.clusters),
        facts=_facts(subject),
        findings=tuple(findings),
        way=way,
        checks=len(checks) + bool(listen or call),
        took_s=time.monotonic() - began_s,
        notes=tuple((probe.told("model") or {}).get("notes", ())),
    )


def before_start(
    recipe: Recipe,
    cluster: str | None = None,
    hosts: Sequence[Host] | None = None,
    *,
    say: Callable[[str], None] | None,
) -> None:
    """The quick checks, for whoever is about to start clusters on this host; it imports nothing large.

    Args:
        recipe: what is started.
        cluster: which one; None for those that are processes of this machine.
        hosts: where its ranks run, if not as the topology says; nothing for this machine alone.
        say: told what only warns; None to keep it quiet.

    Raises:
        ConfigError: it cannot work; what is wrong, and what to do.
    """
    # Whoever starts the others makes these checks there, and no name of theirs is looked up here.
    local = [each.name for each in recipe.fleet().clusters if each.is_local]
    subject = Subject(recipe, clusters=local if cluster is None else [cluster], hosts=hosts, limit_s=_QUICK_S)
    found = examine(subject, quick_checks(), _QUICK_S)
    if errors := [f"{one.sentence}; {one.cure}" for one in found if one.severity == "error"]:
        raise ConfigError("\n".join(errors))
    for one in found:
        if one.severity == "warning" and say is not None:
            say(f"warning: {one.sentence}; {one.cure}")


def _nobody_here(recipe: Recipe) -> Finding:
    names = ", ".join(recipe.fleet().names)
    host = socket.gethostname()
    found = skipped(
        f"none of the topology's hosts is {host}, so that nothing says which cluster runs here",
        f"name it: --cluster, one of {names}",
    )
    return replace(found, check="cluster", host=host)


def _facts(subject: Subject) -> dict[str, Any]:
    versions: dict[str, str | None] = {}
    for name in COMPARED:
        try:
            versions[name] = metadata.version(name)
        except metadata.PackageNotFoundError:
            versions[name] = None
    gpus = subject.gpus()
    return {
        "versions": versions,
        "python": platform.python_version(),
        "cores": len(os.sched_getaffinity(0)),
        "memory_bytes": psutil.virtual_memory().total,
        "disk_free_bytes": shutil.disk_usage(Path.cwd()).free,
        "driver": gpus.driver,
        "gpus": [gpu.name for gpu in gpus.devices],
    }
