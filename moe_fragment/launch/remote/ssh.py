"""Commands on machines that are reached by ssh, with the names, keys, users and ports of `~/.ssh/config`."""

from __future__ import annotations

import shlex
import subprocess
import sys

from moe_fragment.topology import Cluster
from moe_fragment.topology.remote_launch import Start

_OPTIONS = ("-T", "-o", "BatchMode=yes", "-o", "ServerAliveInterval=5", "-o", "ServerAliveCountMax=3")
"""Nobody is there to type a password; and a host that does not answer for 15 s is gone."""


def host_of(cluster: Cluster) -> str | None:
    """The machine on which a cluster is started; None for this one."""
    if cluster.start is not None and cluster.start.ssh is not None:
        return cluster.start.ssh
    return cluster.hosts[0].host if cluster.hosts else None


def name_for_ssh(host: str) -> str:
    """What `~/.ssh/config` calls a host on the network."""
    asked = subprocess.run(["ssh", "-G", host], capture_output=True, text=True, check=False)
    names = (line.partition(" ")[2] for line in asked.stdout.splitlines() if line.startswith("hostname "))
    return next(names, host.rpartition("@")[2])


def python_there(cluster: Cluster, module: str) -> list[str]:
    """What runs a module of ours where a cluster is started, in its directory and after its set-up."""
    host, start = host_of(cluster), cluster.start or Start()
    python = sys.executable if host is None and start.python == Start().python else start.python
    lines = [f"cd {_quoted(start.directory)}"] if start.directory else []
    lines += [start.setup] if start.setup.strip() else []
    script = " || exit\n".join([*lines, f"exec {_quoted(python)} -m {module}"])
    if host is None:
        return ["bash", "-c", script]
    # A login shell, as only that knows modules on many clusters.
    return ["ssh", *_OPTIONS, host, f"bash -lc {shlex.quote(script)}"]


def _quoted(path: str) -> str:
    """For a shell, which still knows whose home directory `~` is."""
    home, slash, rest = path.partition("/")
    if home == "~" or (home.startswith("~") and home[1:].isidentifier()):
        return f"{home}{slash}{shlex.quote(rest) if rest else ''}"
    return shlex.quote(path)
