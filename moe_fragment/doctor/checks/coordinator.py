"""Whether the coordinator is where clusters look for it, of this fleet, and of the same time."""

from __future__ import annotations

import os
import shlex
import socket
from collections.abc import Iterator
from pathlib import Path

from moe_fragment.coordination import SECRET, SECRET_FILE, FleetError, StrangerError, ask, fleet_secret
from moe_fragment.doctor.checks.network import listener
from moe_fragment.doctor.context import Subject
from moe_fragment.doctor.finding import Finding, error, unknown, warning
from moe_fragment.doctor.machine import is_own, resolve, split_address
from moe_fragment.doctor.registry import check
from moe_fragment.units import format_duration

_ANSWER_S = 4.0
"""Longest wait for a connection, and for each part of the conversation."""
_CLOCKS_S = 1.0
"""How far apart clocks may be: reports lay the steps of clusters side by side."""


@check(quick=True)
def secret(subject: Subject) -> Iterator[Finding]:
    """Whether the fleet has one, and nobody else reads it."""
    if subject.topology is None or subject.topology.is_local:
        return
    make = "docs/security.md says how to make one"
    try:
        known = fleet_secret()
    except FleetError as failed:
        yield error(str(failed), f"correct {SECRET_FILE}, or copy the file here; {make}")
        return
    if not known and not subject.is_hurried:  # a launch makes one, and `join` has always done without
        yield warning(
            "the fleet has no secret: whoever knows the coordinator's address can join",
            f"set {SECRET_FILE} on every host; {make}",
        )
    path = os.environ.get(SECRET_FILE)
    if path and Path(path).stat().st_mode & 0o077:
        yield warning(
            f"{SECRET_FILE}: other users of this host can read {path}", f"chmod 600 {shlex.quote(path)}"
        )


@check()
def coordinator(subject: Subject) -> Iterator[Finding]:
    """Whether it answers; its clock comes with that."""
    if subject.coordinator is None:
        return
    host, port = split_address(subject.coordinator)
    there = f"the coordinator's address {subject.coordinator}"
    try:
        found = resolve(host)
    except OSError as failed:
        yield error(f"{there}: {failed}", "correct it, or add the name to the DNS or /etc/hosts")
        return
    clusters = len(subject.topology.names) if subject.topology else 2
    start = f"moe-fragment coordinator --clusters {clusters} --host {shlex.quote(host)} --port {port}"
    limit_s = min(_ANSWER_S, subject.left_s / 2)
    try:
        connection = socket.create_connection((found, port), timeout=limit_s)
    except ConnectionRefusedError:
        yield warning(
            f"no coordinator runs at {subject.coordinator} yet",
            f"`launch` starts one by itself; before `join` start it there: {start}",
        )
        return
    except OSError as failed:
        why = "nothing answers" if isinstance(failed, TimeoutError) else failed.strerror or failed
        yield error(
            f"{there} cannot be reached from this host: {why}",
            f"see whether that host is up, and open TCP port {port} in its firewall",
        )
        return
    try:
        with connection:
            answer = ask(connection, limit_s, limit_s)
    except FleetError:
        return  # the secret cannot be read, which is another check's finding
    except StrangerError as failed:
        if "secret" in str(failed):
            yield error(
                f"the coordinator at {subject.coordinator} has another secret than this host",
                f"copy the file that {SECRET_FILE} names from there, and see that {SECRET} is not set to another one",
            )
        else:
            yield _taken(subject.coordinator, found, port)
        return
    except (OSError, ValueError):  # it hangs up, is silent, or babbles
        yield _taken(subject.coordinator, found, port)
        return
    if answer.ahead_s is None:
        yield unknown(
            "the coordinator does not say what time it has", "start it with this version of moe_fragment"
        )
    elif abs(answer.ahead_s) > _CLOCKS_S + answer.precision_s:
        way = "behind" if answer.ahead_s > 0 else "ahead of"
        yield warning(
            f"this host's clock is {format_duration(abs(answer.ahead_s))} {way} the coordinator's",
            "have both set by NTP: timedatectl set-ntp true",
        )


def _taken(address: str, found: str, port: int) -> Finding:
    """What listens there is something else."""
    who = listener(port) if is_own(found) else "another program"
    return error(
        f"port {port} of {address.rpartition(':')[0]} is taken by {who}, which is no coordinator of this version",
        "give the coordinator another --port, and clusters the same; or end that program",
    )
