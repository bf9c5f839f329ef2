"""Run one cluster's ranks on several hosts: `python -m moe_fragment.launch.remote.multinode CLUSTER_JSON ARGS`.

`launch` or `join` starts this on one of the hosts and supervises it like a single-node deepspeed launcher. It starts
the deepspeed launcher on every host over ssh, passing on its environment (see `agent.run_node`). If any of them fails,
or this process exits, all are stopped.
"""

from __future__ import annotations

import contextlib
import json
import os
import shlex
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed

from moe_fragment.launch.exit_record import ExitRecord, report_error
from moe_fragment.launch.preflight import LaunchError
from moe_fragment.launch.remote.agent import END, RANKS
from moe_fragment.launch.remote.connection import AgentConnection, forward_output
from moe_fragment.launch.remote.ssh import resolve_ssh_alias
from moe_fragment.topology import Cluster
from moe_fragment.topology.remote_launch import Start


def run_on_hosts(cluster: Cluster, arguments: Sequence[str]) -> int:
    """Run the ranks on all hosts, and return the exit code of the first host that fails, or 0."""
    request = {
        "do": RANKS,
        "cluster": cluster.write(),
        "towards": resolve_ssh_alias(cluster.hosts[1].host),
        "words": arguments,
        "environment": {name: value for name, value in os.environ.items() if not name.startswith("SSH_")},
    }

    def connect(number: int) -> AgentConnection:
        host = cluster.hosts[number]
        single_host = Cluster(name=cluster.name, hosts=(host,), start=_start_settings(cluster))
        return AgentConnection(single_host, {**request, "host": number}, forward_output)

    with ThreadPoolExecutor(len(cluster.hosts)) as pool, contextlib.ExitStack() as stack:
        hosts = [stack.enter_context(host) for host in pool.map(connect, range(len(cluster.hosts)))]
        try:
            master_address = hosts[0].stdout.readline()
            for host in hosts:
                host.send(master_address)
            exits = as_completed([pool.submit(host.wait) for host in hosts])
            return next((code for future in exits if (code := future.result())), 0)
        finally:
            for host in hosts:
                host.send(END)


def _start_settings(cluster: Cluster) -> Start:
    """Return the settings for starting Python on the cluster's other hosts.

    Those hosts use the same interpreter path, working directory and `PYTHONPATH` as this process.
    """
    path = os.environ.get("PYTHONPATH")
    setup = [f"export PYTHONPATH={shlex.quote(path)}"] if path else []
    if cluster.start is not None and cluster.start.setup.strip():
        setup.append(cluster.start.setup)
    return Start(directory=os.getcwd(), python=sys.executable, setup="\n".join(setup))


def main() -> int:
    """Run one cluster's ranks on its hosts, and return the exit code.

    The first command-line argument describes the cluster as JSON.
    """
    try:
        return run_on_hosts(Cluster.read(json.loads(sys.argv[1])), sys.argv[2:])
    except LaunchError as error:
        report_error(ExitRecord(str(error)))
        return 1
    except KeyboardInterrupt:
        return 130


if __name__ == "__main__":
    sys.exit(main())
