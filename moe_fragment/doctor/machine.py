"""Which names and addresses are this machine's."""

from __future__ import annotations

import ipaddress
import socket
from functools import partial

import psutil

from moe_fragment.doctor.background import begin

_RESOLVE_S = 3.0
"""Longest wait for the address of a name."""


def own_addresses() -> set[str]:
    """IPv4 and IPv6 addresses of this machine's interfaces."""
    return {
        found.address.partition("%")[0]
        for interface in psutil.net_if_addrs().values()
        for found in interface
        if found.family in (socket.AF_INET, socket.AF_INET6)
    }


def resolve(name: str) -> str:
    """The first address of a name.

    Raises:
        OSError: it has none, or nobody says so in time; the message is part of a sentence.
    """
    try:
        found = begin(partial(socket.getaddrinfo, name, None, type=socket.SOCK_STREAM)).result(_RESOLVE_S)
        return str(found[0][4][0])
    except TimeoutError:
        raise OSError(f"{name} cannot be resolved (the name server does not answer)") from None
    except OSError as error:
        raise OSError(f"{name} cannot be resolved ({error.strerror or error})") from None
    except UnicodeError:  # what no name can be
        raise OSError(f"{name!r} is no name of a host") from None


def is_own(address: str) -> bool:
    """Whether packets to an address stay on this machine."""
    return ipaddress.ip_address(address.partition("%")[0]).is_loopback or address in own_addresses()


def is_this_machine(host: str) -> bool:
    """Whether a host of a topology is this machine; a name that cannot be resolved is another's."""
    name = host.rpartition("@")[2]
    short = socket.gethostname().partition(".")[0].casefold()
    if name.partition(".")[0].casefold() == short:
        return True
    try:
        return is_own(resolve(name))
    except OSError:
        return False


def split_address(address: str) -> tuple[str, int]:
    """Host and port of `host:port`, the brackets of an IPv6 address taken off."""
    host, _, port = address.rpartition(":")
    return host.strip("[]"), int(port)
