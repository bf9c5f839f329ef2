"""Runs the ranks of one cluster on its hosts: `python -m moe_fragment.launch.remote.multinode CLUSTER WORDS`.

A launch or `join` on one of these hosts starts it, and watches it like deepspeed's launcher on a single one. By ssh it
starts that launcher on every host, with its own environment; see `far.ranks`. When one of them ends badly, or this
process does, all end.
"""

from __future__ import annotations

import contextlib
import json
import os
import shlex
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed

from moe_fragment.launch.preflight import LaunchError
from moe_fragment.launch.processes import world_info
from moe_fragment.launch.remote.agent import END, RANKS
from moe_fragment.launch.remote.connection import Reached
from moe_fragment.launch.remote.ssh import name_for_ssh
from moe_fragment.topology import Cluster
from moe_fragment.topology.remote_launch import Start


def spread(cluster: Cluster, words: Sequence[str]) -> int:
    """Run them to their end; with which code that of the first host that has ended badly did.

    Raises:
        LaunchError: a host cannot be reached, or not any more.
    """
    order = {
        "do": RANKS,
        "cluster": cluster.write(),
        "towards": name_for_ssh(cluster.hosts[1].host),
        "world": world_info({host.host: range(host.slots) for host in cluster.hosts}),
        "words": words,
        "environment": {name: value for name, value in os.environ.items() if not name.startswith("SSH_")},
    }

    def reach(number: int) -> Reached:
        host = cluster.hosts[number]
        alone = Cluster(name=cluster.name, hosts=(host,), start=_as_here(cluster))
        return Reached(alone, {**order, "host": number}, _print)

    with ThreadPoolExecutor(len(cluster.hosts)) as pool, contextlib.ExitStack() as stack:
        hosts = [stack.enter_context(host) for host in pool.map(reach, range(len(cluster.hosts)))]
        try:
            meeting_place = hosts[0].news.readline()
            for host in hosts:
                host.tell(meeting_place)
            ends = as_completed([pool.submit(host.end) for host in hosts])
            return next((code for end in ends if (code := end.result())), 0)
        finally:
            for host in hosts:
                host.tell(END)


def _as_here(cluster: Cluster) -> Start:
    """How python starts on the other hosts, which have the same paths."""
    path = os.environ.get("PYTHONPATH")
    setup = [f"export PYTHONPATH={shlex.quote(path)}"] if path else []
    if cluster.start is not None and cluster.start.setup.strip():
        setup.append(cluster.start.setup)
    return Start(directory=os.getcwd(), python=sys.executable, setup="\n".join(setup))


def _print(line: bytes) -> None:
    with contextlib.suppress(OSError):  # the disk of the log is full
        os.write(1, line)


def main() -> int:
    """See the module docstring."""
    try:
        return spread(Cluster.read(json.loads(sys.argv[1])), sys.argv[2:])
    except LaunchError as error:
        _print(f"moe-fragment: {error}\n".encode())
        return 1
    except KeyboardInterrupt:
        return 130


if __name__ == "__main__":
    sys.exit(main())
