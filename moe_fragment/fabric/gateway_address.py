"""Chooses the address and port on which a gateway listens, and the address that it advertises to its peers."""

from __future__ import annotations

import contextlib
import errno
import logging
import socket
import time

from moe_fragment.coordination import FleetError
from moe_fragment.coordination.errors import FleetConfigError
from moe_fragment.coordination.network import address_towards, bind, is_loopback, resolve
from moe_fragment.topology.address import GATEWAY_PORT, MAX_PORT, join_address, split_advertised

log = logging.getLogger(__name__)

_RELEASE_S, _RETRY_S = 5.0, 0.1
"""How long to wait for a previous process of this cluster to release a port, and the interval between attempts."""


def open_gateway_port(
    address: str, coordinator: str, rail: int, port: int | None = None, advertised: str | None = None
) -> tuple[socket.socket, str]:
    """Return the listening socket of the gateway of `rail`, and what it advertises: `host:port`, or only a port.

    `address`, `port` and `advertised` are the cluster's settings. Raises FleetError if a required port is unavailable.
    """
    host, known_as = listener_address(address, coordinator)
    public_port = None
    if advertised:
        known_as, public_port = split_advertised(advertised)
        if is_loopback(host) and not is_loopback(known_as):  # forwarded traffic arrives on another interface
            host = ""
    wanted = (port or GATEWAY_PORT) + rail
    if max(wanted, (public_port or 0) + rail) > MAX_PORT:
        raise FleetConfigError(
            f"topology.clusters: the gateway of rail {rail} would need a port above {MAX_PORT}"
        )
    if port or advertised:
        listener = _bind_required(host, wanted)
    elif is_loopback(host):
        listener = bind(host, 0)
    else:
        listener = _bind_preferred(host, wanted)
    bound = listener.getsockname()[1]
    known_port = public_port + rail if public_port else bound
    return listener, join_address(known_as, known_port) if known_as else str(known_port)


def _bind_required(host: str, port: int) -> socket.socket:
    deadline_s = time.monotonic() + _RELEASE_S
    while True:
        try:
            return bind(host, port)
        except OSError as error:
            if error.errno != errno.EADDRINUSE or time.monotonic() > deadline_s:
                raise FleetError(
                    f"a gateway cannot listen on port {port}: {error.strerror}; free that port, or change the "
                    "cluster's `port` in the topology"
                ) from None
        time.sleep(_RETRY_S)


def _bind_preferred(host: str, port: int) -> socket.socket:
    with contextlib.suppress(OSError):
        return bind(host, port)
    listener = bind(host, 0)
    log.warning(
        "port %d is taken, so this gateway listens on %d; behind a firewall, set the cluster's `port` in the topology",
        port,
        listener.getsockname()[1],
    )
    return listener


def listener_address(configured: str, coordinator: str) -> tuple[str, str]:
    """Return the address that a gateway listens on and the address that it advertises to its peers.

    The gateway uses `configured` if that address belongs to this machine. Otherwise it listens on the interface that
    reaches the coordinator. An empty advertised address means that peers should connect to that interface, or to the
    address that the coordinator sees.

    Some systems, such as Debian, resolve their own hostname to loopback. The gateway never binds to such a name,
    because peers could not connect. It also ignores the default, `localhost`, if the coordinator is not on loopback.
    """
    host, towards = coordinator.rpartition(":")[0].strip("[]"), ""
    with contextlib.suppress(OSError, UnicodeError):
        local = resolve(configured) if configured and configured != "localhost" else ""
        if local and not _is_loopback_here_only(configured, local):
            bind(local, 0).close()
            return local, configured
    with contextlib.suppress(OSError):
        towards = address_towards(resolve(host))
    if configured == "localhost" and is_loopback(towards):
        return resolve(configured), configured
    return ("", host) if _is_loopback_here_only(host, towards) else (towards, "")


def _is_loopback_here_only(name: str, address: str) -> bool:
    return is_loopback(address) and not is_loopback(name)
