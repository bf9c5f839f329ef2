"""`moe-fragment doctor`: find problems on this host before a run starts, and suggest fixes."""

from __future__ import annotations

import shlex
import sys
from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from moe_fragment.commands import Json, Overrides, print_json, shipped_or_file
from moe_fragment.commands.script import Script, with_script
from moe_fragment.prose import join_names

if TYPE_CHECKING:
    from moe_fragment.doctor import Diagnosis


def doctor(
    recipe: Annotated[
        Path | None,
        typer.Argument(
            metavar="RECIPE",
            help="The YAML config of the run to check, as you would pass it to `moe-fragment launch`. Without "
            "one, only the machine and the installation are checked.",
            autocompletion=shipped_or_file("recipe"),
        ),
    ] = None,
    overrides: Overrides = None,
    cluster: Annotated[
        str | None,
        typer.Option(
            metavar="NAME", help="Cluster to check. Default: those whose `hosts` include this machine."
        ),
    ] = None,
    coordinator: Annotated[
        str | None,
        typer.Option(
            metavar="HOST:PORT",
            help="Address of the rendezvous server (`moe-fragment coordinator`). Default: the `coordinator` "
            "field of the topology.",
        ),
    ] = None,
    listen: Annotated[
        str | None,
        typer.Option(
            metavar="HOST:PORT",
            help="Also measure the link to another host. Listens at this address for up to two minutes. Run "
            "`doctor --connect` on the other host.",
        ),
    ] = None,
    call: Annotated[
        str | None,
        typer.Option(
            "--connect",
            "--call",
            metavar="HOST:PORT",
            help="Also measure the link to the host that runs `doctor --listen` at this address.",
        ),
    ] = None,
    within: Annotated[
        str,
        typer.Option(
            "--timeout",
            "--within",
            metavar="DURATION",
            help="Time limit for all checks, such as 90 (seconds) or 5min. With --gpu-test, for each check.",
        ),
    ] = "10 min",
    as_json: Json = False,
    script: Script = None,
    gpu_test: Annotated[
        bool,
        typer.Option(
            "--gpu-test",
            help="Also train for a few minutes on this host's GPUs, or on its CPU if it has none. Checks kernels, "
            "parity with one process, a kill and rejoin, and speed. Prints a report to paste into a bug report.",
        ),
    ] = False,
) -> None:
    """Check this host for problems and suggest fixes.

    Checks package versions, driver, GPUs, memory, disk, network, coordinator, clock, data, tokenizer and model against
    the recipe, without starting any rank, and prints the firewall rules that the fleet needs. Run it on every host
    before a run.

    \b
      moe-fragment doctor my-run
      moe-fragment doctor --gpu-test
      moe-fragment doctor my-run --cluster east --listen 10.80.1.1:29401
      moe-fragment doctor my-run --cluster west --connect 10.80.1.1:29401

    Exits with 1 if a check found an error or did not complete, and with 0 otherwise.
    """
    from moe_fragment.doctor import diagnose
    from moe_fragment.topology.address import check_address

    for option, address in (("--coordinator", coordinator), ("--listen", listen), ("--connect", call)):
        if address is not None:
            try:
                check_address(address)
            except ValueError as error:
                raise typer.BadParameter(str(error), param_hint=option) from None
    if gpu_test and (recipe or coordinator or listen or call):
        raise typer.BadParameter(
            "trains its own models on this host; run it without RECIPE, --coordinator, --listen and --connect",
            param_hint="--gpu-test",
        )
    if listen and call:
        raise typer.BadParameter(
            "cannot be combined with --listen; use one on each host", param_hint="--connect"
        )
    if cluster is not None and recipe is None:
        raise typer.BadParameter("requires a RECIPE that defines the cluster", param_hint="--cluster")
    if script is not None and recipe is None:
        raise typer.BadParameter(
            "requires the RECIPE argument; pass the YAML config with which you will launch the script",
            param_hint="--script",
        )
    overrides = with_script(overrides, script)
    within_s = _parse_time_limit(within)
    if listen:
        arguments = [] if recipe is None else [str(recipe), *overrides]
        command = shlex.join(["moe-fragment", "doctor", *arguments, "--connect", listen])
        sys.stderr.write(f"waiting at {listen}; on the other host: {command}\n")
    diagnosis = diagnose(
        recipe,
        overrides,
        cluster=cluster,
        coordinator=coordinator,
        within_s=within_s,
        progress=lambda message: print(message, file=sys.stderr),
        listen=listen,
        call=call,
    )
    if gpu_test:
        raise typer.Exit(_run_gpu_test(diagnosis, within_s, as_json=as_json))
    if as_json:
        print_json(diagnosis.as_json())
    else:
        _print(diagnosis, installation_only=recipe is None)
    if not diagnosis.can_run:
        raise typer.Exit(1)


def _run_gpu_test(diagnosis: Diagnosis, limit_s: float, *, as_json: bool) -> int:
    """Run the checks of `--gpu-test`, print their results together with `diagnosis`, and return the exit code."""
    from moe_fragment.selftest.render import render
    from moe_fragment.selftest.runner import run_gpu_test

    has_gpu = bool(diagnosis.facts["gpus"]) or any(
        finding.check == "driver" for finding in diagnosis.findings
    )
    report = run_gpu_test(limit_s, lambda message: print(message, file=sys.stderr), expects_gpu=has_gpu)
    can_run = diagnosis.can_run and not report.failed and not report.interrupted
    if as_json:
        print_json({**diagnosis.as_json(), "can_run": can_run, "gpu_test": report.as_json()})
    else:
        print(render(diagnosis, report))
    return 130 if report.interrupted else int(not can_run)


def _parse_time_limit(text: str) -> float:
    """Parse `--timeout`; a number without a unit means seconds."""
    from moe_fragment.units import UnitError, parse_duration

    try:
        limit_s = parse_duration(f"{text} s" if text.replace(".", "", 1).isdecimal() else text)
    except UnitError as error:
        raise typer.BadParameter(str(error), param_hint="--timeout") from None
    if limit_s == 0:
        raise typer.BadParameter(f"expected a duration above zero, got {text!r}", param_hint="--timeout")
    return limit_s


def _print(diagnosis: Diagnosis, *, installation_only: bool) -> None:
    from moe_fragment.units import format_duration, format_rate, format_size

    facts = diagnosis.facts
    gpus = [f"{count} {name}" for name, count in Counter(facts["gpus"]).items()]
    versions = [f"{name} {version or 'missing'}" for name, version in facts["versions"].items()]
    resources = [
        f"Python {facts['python']}",
        f"{facts['cores']} cores",
        f"{format_size(facts['memory_bytes'])} of memory",
        f"{format_size(facts['disk_free_bytes'])} free here",
        *(gpus or ["no GPU"]),
        *([f"driver {facts['driver']}"] if facts["driver"] else []),
    ]
    runs = f", which runs {join_names(diagnosis.clusters)}" if diagnosis.clusters else ""
    print(f"{diagnosis.host}{runs}\n  {', '.join(versions)}\n  {', '.join(resources)}")
    if (link := diagnosis.link) is not None:
        rates = f"{format_rate(link.there_bytes_per_s)}, back {format_rate(link.back_bytes_per_s)}"
        rtt = format_duration(link.rtt_s)
        print(f"  to {link.cluster or 'the other host'}: {rates} (streams: {link.streams}), round trip {rtt}")
    for note in diagnosis.notes:
        print(f"  {note}")
    if diagnosis.firewall:
        print("\nfirewall: allow these from the other sites; of two clusters, only one needs its ports open")
        for rule in diagnosis.firewall:
            print(f"  {rule}")
    counts = Counter[str]()
    for finding in diagnosis.findings:
        label = "not checked" if finding.skipped else finding.severity.replace("unknown", "cannot tell")
        counts[label] += 1
        print(f"\n{label} ({finding.check}): {finding.message}\n  -> {finding.fix}")
    totals = [
        f"{counts[kind]} {kind}{'s' * (counts[kind] > 1)}" for kind in ("error", "warning") if counts[kind]
    ]
    totals += [f"{counts[label]} {label}" for label in ("not checked", "cannot tell") if counts[label]]
    outcome = ", ".join(totals) or "nothing is wrong"
    conclusion = "the installation can be used" if installation_only else "the recipe can run here"
    if counts["error"]:
        conclusion = conclusion.replace("can ", "cannot ")
    elif not diagnosis.can_run:
        conclusion = f"the {'installation' if installation_only else 'recipe'} is not verified"
    elif counts["cannot tell"]:
        conclusion = "the other checks passed"
    print(f"\n{diagnosis.checks} checks in {format_duration(diagnosis.took_s)}: {outcome}; {conclusion}")
