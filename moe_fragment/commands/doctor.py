"""`moe-fragment doctor`: what is wrong on this host before anything is started, and what to do about it."""

from __future__ import annotations

import shlex
import sys
from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from moe_fragment.commands import Json, Overrides, print_json, shipped_or_file

if TYPE_CHECKING:
    from moe_fragment.doctor import Diagnosis


def doctor(
    recipe: Annotated[
        Path | None,
        typer.Argument(
            metavar="RECIPE",
            help="What is to run here, as for launch and join. Default: only the machine and the installation are "
            "looked at.",
            autocompletion=shipped_or_file("recipe"),
        ),
    ] = None,
    overrides: Overrides = None,
    cluster: Annotated[
        str | None,
        typer.Option(
            metavar="NAME", help="Only this cluster runs here; default those whose `hosts` name this machine."
        ),
    ] = None,
    coordinator: Annotated[
        str | None,
        typer.Option(
            metavar="HOST:PORT", help="Where the coordinator is, or will be; default the topology's."
        ),
    ] = None,
    listen: Annotated[
        str | None,
        typer.Option(
            metavar="HOST:PORT",
            help="Measure the link to another host too: wait here for one `doctor --call`, for two minutes.",
        ),
    ] = None,
    call: Annotated[
        str | None,
        typer.Option(metavar="HOST:PORT", help="The other end of that: where the other `doctor` listens."),
    ] = None,
    within: Annotated[
        str,
        typer.Option(metavar="DURATION", help="Time limit for all checks, such as 90 (seconds) or 5min."),
    ] = "10 min",
    as_json: Json = False,
) -> None:
    """Say what is wrong on this host, and what to do.

    Starts no ranks. Checks versions, driver and GPUs, memory, disk, ports and addresses, coordinator and
    clock, text, tokenizer and model, each as the recipe needs it here. Run it on every host before a run.

    \b
      moe-fragment doctor my-run
      moe-fragment doctor recipe.yaml --cluster oregon --listen 10.80.1.1:29401
      moe-fragment doctor recipe.yaml --cluster frankfurt --call 10.80.1.1:29401

    Exits with 1 if a check found an error or did not complete, and with 0 otherwise.
    """
    from moe_fragment.doctor import diagnose
    from moe_fragment.topology.topology import check_address

    for option, address in (("--coordinator", coordinator), ("--listen", listen), ("--call", call)):
        if address is not None:
            try:
                check_address(address)
            except ValueError as error:
                raise typer.BadParameter(str(error), param_hint=option) from None
    if listen and call:
        raise typer.BadParameter("one end listens, the other calls", param_hint="--call")
    if cluster is not None and recipe is None:
        raise typer.BadParameter("needs a RECIPE whose topology has it", param_hint="--cluster")
    within_s = _parse_time_limit(within)
    if listen:
        arguments = [] if recipe is None else [str(recipe), *(overrides or [])]
        command = shlex.join(["moe-fragment", "doctor", *arguments, "--call", listen])
        sys.stderr.write(f"waiting at {listen}; on the other host: {command}\n")
    found = diagnose(
        recipe,
        overrides or [],
        cluster=cluster,
        coordinator=coordinator,
        within_s=within_s,
        progress=lambda message: print(message, file=sys.stderr),
        listen=listen,
        call=call,
    )
    if as_json:
        print_json(found.as_json())
    else:
        _print(found, whole=recipe is None)
    if not found.can_run:
        raise typer.Exit(1)


def _parse_time_limit(text: str) -> float:
    """Parse `--within`; a number without a unit means seconds."""
    from moe_fragment.units import UnitError, parse_duration

    try:
        limit_s = parse_duration(f"{text} s" if text.replace(".", "", 1).isdecimal() else text)
    except UnitError as error:
        raise typer.BadParameter(str(error), param_hint="--within") from None
    if limit_s == 0:
        raise typer.BadParameter(f"expected a duration above zero, got {text!r}", param_hint="--within")
    return limit_s


def _print(found: Diagnosis, *, whole: bool) -> None:
    from moe_fragment.units import format_duration, format_rate, format_size

    facts = found.facts
    gpus = [f"{count} {name}" for name, count in Counter(facts["gpus"]).items()]
    versions = [f"{name} {version or 'missing'}" for name, version in facts["versions"].items()]
    has = [
        f"Python {facts['python']}",
        f"{facts['cores']} cores",
        f"{format_size(facts['memory_bytes'])} of memory",
        f"{format_size(facts['disk_free_bytes'])} free here",
        *(gpus or ["no GPU"]),
        *([f"driver {facts['driver']}"] if facts["driver"] else []),
    ]
    runs = f", which runs {' and '.join(found.clusters)}" if found.clusters else ""
    print(f"{found.host}{runs}\n  {', '.join(versions)}\n  {', '.join(has)}")
    if (way := found.way) is not None:
        rates = f"{format_rate(way.there_bytes_per_s)}, back {format_rate(way.back_bytes_per_s)}"
        trip = format_duration(way.rtt_s)
        print(f"  to {way.cluster or 'the other host'}: {rates} (streams: {way.streams}), round trip {trip}")
    for note in found.notes:
        print(f"  {note}")
    counts = Counter[str]()
    for finding in found.findings:
        label = "not checked" if finding.skipped else finding.severity.replace("unknown", "cannot tell")
        counts[label] += 1
        print(f"\n{label} ({finding.check}): {finding.sentence}\n  -> {finding.cure}")
    said = [
        f"{counts[kind]} {kind}{'s' * (counts[kind] > 1)}" for kind in ("error", "warning") if counts[kind]
    ]
    said += [f"{counts[label]} {label}" for label in ("not checked", "cannot tell") if counts[label]]
    outcome = ", ".join(said) or "nothing is wrong"
    what = "the installation can be used" if whole else "the recipe can run here"
    if counts["error"]:
        what = what.replace("can ", "cannot ")
    elif not found.can_run:
        what = f"the {'installation' if whole else 'recipe'} is not verified"
    elif counts["cannot tell"]:
        what = "the other checks passed"
    print(f"\n{found.checks} checks in {format_duration(found.took_s)}: {outcome}; {what}")
