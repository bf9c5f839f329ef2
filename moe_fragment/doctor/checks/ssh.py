"""Check that a cluster's first host can start ranks on its other hosts."""

from __future__ import annotations

import shlex
import shutil
import subprocess
from collections.abc import Iterator

from moe_fragment.doctor.background import map_in_threads
from moe_fragment.doctor.context import CheckContext
from moe_fragment.doctor.finding import Finding, error
from moe_fragment.doctor.registry import check

_CONNECT_S = 4
_FIXES = {
    "Host key verification failed": "connect once to accept its key with `ssh {host}`, or on a trusted network run "
    "`ssh-keyscan {name} >> ~/.ssh/known_hosts`",
    "Permission denied": "authorize this host's key: ssh-copy-id {host}",
    "Could not resolve hostname": "correct the name in the topology, or add it to /etc/hosts",
}
"""The suggested fix for each known ssh error message."""


@check()
def ssh(context: CheckContext) -> Iterator[Finding]:
    """Check that passwordless ssh works from a multi-node cluster's first host to all of its hosts."""
    for cluster in context.clusters:
        if len(cluster.hosts) < 2 or context.host_index(cluster):
            continue
        if shutil.which("ssh") is None:
            yield error(
                f"ssh is missing; it is needed to start ranks on the other hosts of cluster {cluster.name}",
                "run `apt-get install openssh-client`, or run `deepspeed --no_ssh` on every host",
            )
            continue
        hosts = [host.host for host in cluster.hosts]
        for host, reason in zip(
            hosts, map_in_threads(lambda host: _ssh_error(host, context.timeout_s), hosts), strict=True
        ):
            if reason:
                yield _ssh_finding(host, reason)


def _ssh_error(host: str, limit_s: float) -> str:
    """Try to ssh to a host. Return the error message, or an empty string on success."""
    command = ["ssh", "-o", "BatchMode=yes", "-o", f"ConnectTimeout={_CONNECT_S}", host, "true"]
    try:
        result = subprocess.run(
            command,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=limit_s,
            errors="replace",
        )
    except subprocess.TimeoutExpired:
        return "it does not answer"
    lines = result.stderr.strip().splitlines()
    return (lines[-1] if lines else f"it ended with code {result.returncode}") if result.returncode else ""


def _ssh_finding(host: str, reason: str) -> Finding:
    fix = next(
        (fix for pattern, fix in _FIXES.items() if pattern in reason),
        "fix the ssh setup until `ssh {host} true` works",
    )
    return error(
        f"ssh from this host to {host} fails: {reason.strip()}",
        fix.format(host=shlex.quote(host), name=shlex.quote(host.rpartition("@")[2])),
    )
