"""Whether the first host of a cluster can start ranks on the others."""

from __future__ import annotations

import shlex
import shutil
import subprocess
from collections.abc import Iterator

from moe_fragment.doctor.background import at_once
from moe_fragment.doctor.context import Subject
from moe_fragment.doctor.finding import Finding, error
from moe_fragment.doctor.registry import check

_CONNECT_S = 4
_CURES = {
    "Host key verification failed": "connect once to accept its key with `ssh {host}`, or on a trusted network run "
    "`ssh-keyscan {name} >> ~/.ssh/known_hosts`",
    "Permission denied": "let this host's key in there: ssh-copy-id {host}",
    "Could not resolve hostname": "correct the name in the topology, or add it to /etc/hosts",
}
"""What to do, by what ssh says."""


@check()
def ssh(subject: Subject) -> Iterator[Finding]:
    """Whether ssh gets there without a password."""
    for cluster in subject.clusters:
        if len(cluster.hosts) < 2 or subject.host_index(cluster):
            continue
        if shutil.which("ssh") is None:
            yield error(
                f"ssh is missing, by which ranks start on the other hosts of cluster {cluster.name}",
                "run `apt-get install openssh-client`, or start every host by itself (docs/running.md, --no_ssh)",
            )
            continue
        hosts = [host.host for host in cluster.hosts]
        for host, why in zip(hosts, at_once(lambda host: _try(host, subject.left_s), hosts), strict=True):
            if why:
                yield _explained(host, why)


def _try(host: str, limit_s: float) -> str:
    """Why ssh does not get to a host; empty if it does."""
    command = ["ssh", "-o", "BatchMode=yes", "-o", f"ConnectTimeout={_CONNECT_S}", host, "true"]
    try:
        found = subprocess.run(
            command,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=limit_s,
            errors="replace",
        )
    except subprocess.TimeoutExpired:
        return "it does not answer"
    lines = found.stderr.strip().splitlines()
    return (lines[-1] if lines else f"it ended with code {found.returncode}") if found.returncode else ""


def _explained(host: str, why: str) -> Finding:
    cure = next(
        (cure for said, cure in _CURES.items() if said in why), "see to it until `ssh {host} true` works"
    )
    return error(
        f"ssh from this host to {host} fails: {why.strip()}",
        cure.format(host=shlex.quote(host), name=shlex.quote(host.rpartition("@")[2])),
    )
