"""Build ssh commands. Host aliases, keys, users and ports come from `~/.ssh/config`."""

from __future__ import annotations

import shlex
import subprocess
import sys

from moe_fragment.topology import Cluster
from moe_fragment.topology.remote_launch import Start

_OPTIONS = (
    "-T",
    *("-o", "BatchMode=yes"),
    *("-o", "ConnectTimeout=30"),
    *("-o", "ServerAliveInterval=5"),
    *("-o", "ServerAliveCountMax=3"),
)
"""Never prompt for a password. Give up on a host that does not answer for 30 s, or for 15 s once connected."""


def host_of(cluster: Cluster) -> str | None:
    """Return the ssh host on which a cluster is started, or None for this machine."""
    if cluster.start is not None and cluster.start.ssh is not None:
        return cluster.start.ssh
    return cluster.hosts[0].host if cluster.hosts else None


def resolve_ssh_alias(host: str) -> str:
    """Resolve an ssh host alias to its network host name, using `~/.ssh/config`."""
    result = subprocess.run(["ssh", "-G", host], capture_output=True, text=True, check=False)
    names = (line.partition(" ")[2] for line in result.stdout.splitlines() if line.startswith("hostname "))
    return next(names, host.rpartition("@")[2])


def python_command(cluster: Cluster, module: str) -> list[str]:
    """Return the command that runs a Python module on the cluster's host, over ssh if that host is remote.

    It first changes to `cluster.start.directory` and runs the shell commands in `cluster.start.setup`.
    """
    host, start = host_of(cluster), cluster.start or Start()
    python = sys.executable if host is None and start.python == Start().python else start.python
    lines = [f"cd {_quoted(start.directory)} || exit"] if start.directory else []
    if start.setup.strip():
        # The setup must not consume the request on stdin. `eval ... || exit` would disable a `set -e` inside it.
        lines += [f"eval {shlex.quote(start.setup)} </dev/null", "(exit $?) || exit"]
    script = "\n".join([*lines, f"exec {_quoted(python)} -m {module}"])
    if host is None:
        return ["bash", "-c", script]
    # On many clusters, `module load` only works in a login shell.
    return ["ssh", *_OPTIONS, host, f"bash -lc {shlex.quote(script)}"]


def _quoted(path: str) -> str:
    """Quote a path for the shell, leaving a leading `~` or `~user` to be expanded."""
    home, slash, rest = path.partition("/")
    if home == "~" or (home.startswith("~") and home[1:].isidentifier()):
        return f"{home}{slash}{shlex.quote(rest) if rest else ''}"
    return shlex.quote(path)
