"""Check that the coordinator is reachable and its clock agrees with this host's."""

from __future__ import annotations

import shlex
import socket
from collections.abc import Iterator

from moe_fragment.coordination import (
    SECRET,
    SECRET_FILE,
    AuthenticationError,
    FleetError,
    query_status,
)
from moe_fragment.coordination.tls_socket import TLS
from moe_fragment.doctor.checks.network import port_owner
from moe_fragment.doctor.context import CheckContext
from moe_fragment.doctor.finding import Finding, error, unknown, warning
from moe_fragment.doctor.machine import is_local_address, resolve
from moe_fragment.doctor.registry import check
from moe_fragment.topology.address import split_address
from moe_fragment.units import format_duration

_TIMEOUT_S = 4.0
"""Timeout for connecting to the coordinator and for each of its replies."""
_MAX_CLOCK_SKEW_S = 1.0
"""Tolerated clock skew. Reports align the steps of different clusters by their timestamps."""


@check()
def coordinator(context: CheckContext) -> Iterator[Finding]:
    """Check that the coordinator responds and accepts the secret, and compare its clock with this host's."""
    if context.coordinator is None:
        return
    host, port = split_address(context.coordinator)
    label = f"the coordinator's address {context.coordinator}"
    try:
        ip = resolve(host)
    except OSError as failure:
        yield error(
            f"{label}: {failure}", "correct the coordinator's host name, or add it to the DNS or /etc/hosts"
        )
        return
    clusters = len(context.topology.names) if context.topology else 2
    start = f"moe-fragment coordinator --clusters {clusters} --host {shlex.quote(host)} --port {port}"
    limit_s = min(_TIMEOUT_S, context.timeout_s / 2)
    try:
        connection = socket.create_connection((ip, port), timeout=limit_s)
    except ConnectionRefusedError:
        yield warning(
            f"no coordinator runs at {context.coordinator} yet",
            f"`launch` starts a coordinator automatically; to use `join`, first run on that host: {start}",
        )
        return
    except OSError as failure:
        reason = "nothing answers" if isinstance(failure, TimeoutError) else failure.strerror or failure
        yield error(
            f"{label} cannot be reached from this host: {reason}",
            f"check that the host is up, and open TCP port {port} in its firewall",
        )
        return
    try:
        with connection:
            answer = query_status(connection, limit_s, limit_s)
    except FleetError:
        return  # other checks report unreadable credentials
    except AuthenticationError as failure:
        if "secret" in str(failure):
            yield error(
                f"the coordinator at {context.coordinator} has a different secret than this host",
                f"copy the secret file ({SECRET_FILE}) from the coordinator's host; "
                f"if {SECRET} or {TLS} is set, it must match too",
            )
        elif "certificate" in str(failure) or "uses TLS" in str(failure):
            yield error(
                f"the coordinator at {context.coordinator}: {failure}", f"compare {TLS} on both hosts"
            )
        else:
            yield _port_in_use(context.coordinator, ip, port)
        return
    except OSError, ValueError:  # closed connection, timeout or malformed reply
        yield _port_in_use(context.coordinator, ip, port)
        return
    if answer.ahead_s is None:
        yield unknown(
            "the coordinator does not report its time", "start it with this version of moe_fragment"
        )
    elif abs(answer.ahead_s) > _MAX_CLOCK_SKEW_S + answer.precision_s:
        direction = "behind" if answer.ahead_s > 0 else "ahead of"
        yield warning(
            f"this host's clock is {format_duration(abs(answer.ahead_s))} {direction} the coordinator's",
            "synchronize both clocks with NTP: timedatectl set-ntp true",
        )


def _port_in_use(address: str, ip: str, port: int) -> Finding:
    """Report that another program is listening on the coordinator's port."""
    owner = port_owner(port) if is_local_address(ip) else "another program"
    return error(
        f"port {port} of {address.rpartition(':')[0]} is taken by {owner}, which is not a coordinator of this version",
        f"use another --port for the coordinator and the clusters, or stop that program; {TLS}=off must be set on all "
        "hosts or on none",
    )
