"""Run `join` on one node of a SkyPilot or Kubernetes job, and give all nodes the same exit code.

The platform decides by that code whether to start the cluster again, so leaving early must not look like success.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from moe_fragment.coordination import SECRET
from moe_fragment.coordination.tls import Credentials
from moe_fragment.doctor import before_start
from moe_fragment.launch.nodes.coordinator import own_coordinator
from moe_fragment.launch.nodes.identity import find_node
from moe_fragment.launch.nodes.spot_notice import watch_spot_notice
from moe_fragment.launch.nodes.state import POLL_S, Order, StateFile, WorkerStatus
from moe_fragment.launch.nodes.worker import Worker
from moe_fragment.launch.preemption import LEFT, ClusterLeftError
from moe_fragment.launch.preflight import LaunchError
from moe_fragment.launch.processes import stop_on_signals
from moe_fragment.launch.replacement import REPLACED, ClusterReplacedError
from moe_fragment.launch.restart_policy import BAD_INPUT
from moe_fragment.launch.startup_phases import write_log
from moe_fragment.run_directory import lock_holder
from moe_fragment.schema import ConfigError
from moe_fragment.settings.fleet import FleetConfig
from moe_fragment.topology import Cluster

_LOCK_WAIT_S = 120.0
"""NFS keeps the locks of a dead client until its lease expires, by default after 90 s."""


def run_node(
    config: FleetConfig,
    cluster: Cluster,
    arguments: Sequence[str],
    grace_period_s: float,
    supervise: Callable[[], None],
    coordinator_address: str | None = None,
) -> None:
    """Call `supervise` on node 0. On any other node, run the ranks with `arguments` whenever node 0 starts its own.

    Node 0 also runs the coordinator, if `coordinator_address` is given.

    Raises:
        ClusterLeftError: the cluster left before the run was complete.
        ClusterReplacedError: other nodes have taken over the cluster.
        ConfigError: the secret is missing, or the input is invalid on some node.
        LaunchError: the cluster failed.
    """
    from moe_fragment.launch.platforms.lookup import (
        platform_of,
    )  # a `join` elsewhere starts faster without it

    node = find_node(cluster)
    if Credentials.load().admits_anyone:  # SkyPilot opens the gateways' ports to the internet
        advice = platform_of(cluster).secret_advice
        raise ConfigError(f"{SECRET} is empty, so anyone could join cluster {cluster.name}; {advice}")
    try:
        with stop_on_signals(), watch_spot_notice():
            if node.rank == 0:
                with (
                    _sharing_exit_code(config.run_directory / cluster.name, node.count),
                    own_coordinator(config, coordinator_address),
                ):
                    supervise()
                return
            before_start(config, cluster.name, say=write_log)
            code = Worker(config, cluster, node.rank, arguments).run(grace_period_s)
    except KeyboardInterrupt:
        code = LEFT
    if code == LEFT:
        raise ClusterLeftError(f"node {node.rank} of cluster {cluster.name} left before the run was complete")
    if code == REPLACED:
        raise ClusterReplacedError(f"cluster {cluster.name} was replaced, so node {node.rank} exits")
    if code:
        kind = ConfigError if code == BAD_INPUT else LaunchError
        raise kind(f"cluster {cluster.name} failed; the output of node 0 has the reason")


def wait_for_unlock(directory: Path) -> None:
    """Give the node that this one replaces time to release the run directory. A held lock counts as invalid input."""
    deadline_s = time.monotonic() + _LOCK_WAIT_S
    while lock_holder(directory) is not None and time.monotonic() < deadline_s:
        time.sleep(POLL_S)


@contextlib.contextmanager
def _sharing_exit_code(directory: Path, nodes: int) -> Iterator[None]:
    """Order the workers to exit after the block, with the code that the command line gives its outcome."""
    code = 1
    try:
        yield
        code = 0
    except ClusterLeftError, KeyboardInterrupt:
        code = LEFT
        raise
    except ClusterReplacedError:
        code = REPLACED
        raise
    except ValueError, OSError:
        code = BAD_INPUT
        raise
    finally:
        workers = (StateFile(directory, rank, WorkerStatus).read() for rank in range(1, nodes))
        sessions = [worker.session for worker in workers if worker is not None]
        # If the replacement uses the same volume, these workers are now its own.
        is_taken_over = code == REPLACED and lock_holder(directory) is not None
        if sessions and not is_taken_over:
            StateFile(directory, 0, Order).write(Order(sessions=sessions, exit_code=code))
