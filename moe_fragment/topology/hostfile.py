"""Parse DeepSpeed hostfiles: one ``host slots=8`` per line, with ``#`` comments.

DeepSpeed's own parser is not used because it treats a missing file as "this machine only".
"""

from __future__ import annotations

import re
from pathlib import Path

from moe_fragment.schema import ConfigError, read_text
from moe_fragment.topology.host import Host

_LINE = re.compile(r"(?P<host>[^\s,=-][^\s,=]*)\s+slots=(?P<slots>0*[1-9]\d{0,5})", re.IGNORECASE)


class HostfileError(ValueError):
    """A hostfile that cannot be used; the message names file, line number and text."""


def read_hostfile(path: Path) -> tuple[Host, ...]:
    """Return the hosts of a hostfile in file order."""
    if not path.exists():
        raise HostfileError(f"{path}: no such hostfile")
    try:
        text = read_text(path)
    except ConfigError as error:
        raise HostfileError(str(error)) from None
    hosts: dict[str, Host] = {}
    for number, line in enumerate(text.splitlines(), start=1):
        entry = line.split("#", maxsplit=1)[0].strip()
        if not entry:
            continue
        match = _LINE.fullmatch(entry)
        if match is None:
            raise HostfileError(f"{path}, line {number}: expected 'host slots=8', got '{line.strip()}'")
        if match["host"] in hosts:
            raise HostfileError(f"{path}, line {number}: host '{match['host']}' is listed twice")
        hosts[match["host"]] = Host(host=match["host"], slots=int(match["slots"]))
    if not hosts:
        raise HostfileError(f"{path}: expected lines such as 'host slots=8', got none")
    return tuple(hosts.values())
