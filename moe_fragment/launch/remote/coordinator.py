"""The coordinator at a cluster's first host: `python -m moe_fragment.launch.remote.coordinator CLUSTER CLUSTERS PORT SECONDS HOST`.

To the launch that starts it, it is like `python -m moe_fragment.coordination`, whose arguments come after the cluster.
"""

from __future__ import annotations

import json
import os
import sys
import threading

from moe_fragment.coordination import fleet_secret
from moe_fragment.launch.preflight import LaunchError
from moe_fragment.launch.remote.agent import LEAD, LEAVE
from moe_fragment.launch.remote.connection import Reached
from moe_fragment.topology import Cluster


def lend(cluster: Cluster, clusters: int, port: int, heartbeat_timeout_s: float, host: str) -> None:
    """Have it serve a fleet there until standard input ends; a line there tells the fleet to stop.

    Raises:
        LaunchError: the host cannot be reached.
    """
    order = {
        "do": LEAD,
        "secret": fleet_secret(),
        "clusters": clusters,
        "port": port,
        "heartbeat_timeout_s": heartbeat_timeout_s,
        "host": host,
    }
    with Reached(cluster, order, lambda line: _say(line.decode(errors="replace"))) as line:
        threading.Thread(target=_end_with, args=(line,), name="end", daemon=True).start()
        for _ in sys.stdin:
            line.tell(LEAVE)


def _end_with(line: Reached) -> None:
    """End this process when the coordinator has, which may not have been told to."""
    try:
        code = line.end()
    except LaunchError as error:
        _say(f"{error}\n")
        code = 1
    os._exit(code)


def _say(words: str) -> None:
    sys.stderr.write(words)
    sys.stderr.flush()


if __name__ == "__main__":
    try:
        lend(
            Cluster.read(json.loads(sys.argv[1])),
            int(sys.argv[2]),
            int(sys.argv[3]),
            float(sys.argv[4]),
            sys.argv[5],
        )
    except LaunchError as error:
        sys.exit(str(error))
