"""A local process that stands in for a cluster running on remote hosts.

The launcher can therefore supervise local and remote clusters in the same way. This process copies the cluster's logs
to the local run directory and prints the cluster's output on stdout.

SIGINT makes the cluster save a checkpoint and leave the fleet. SIGTERM stops the cluster immediately.

Command-line arguments: `CONFIG CLUSTER COORDINATOR [FIELD=VALUE ...]`.
"""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Sequence
from pathlib import Path

from moe_fragment.coordination.secret import raw_secret
from moe_fragment.coordination.tls_socket import TLS
from moe_fragment.launch.exit_record import ATTEMPT, ExitKind, ExitRecord, report_error
from moe_fragment.launch.parent_watch import LAUNCH_PID, exit_with_parent
from moe_fragment.launch.preflight import LaunchError, UnreachableError
from moe_fragment.launch.remote.agent import END, LEAVE, LOG, LOST_LOG, RUN
from moe_fragment.launch.remote.connection import AgentConnection, forward_output
from moe_fragment.launch.remote.file_sync import (
    Sender,
    inventory,
    log_files,
    receive,
    run_log_files,
    write,
    write_token,
)
from moe_fragment.observe.layout import SCHEMA_FILE
from moe_fragment.schema import ConfigError
from moe_fragment.settings.fleet import FleetConfig
from moe_fragment.settings.recipe import load_config


def supervise(config: FleetConfig, cluster: str, coordinator: str) -> int:
    """Run `cluster` on its remote hosts and wait for it to exit.

    Returns the cluster's exit code. The codes are the same as those of the `moe-fragment join` command.
    """
    topology = config.fleet()
    spec = topology.clusters[topology.index(cluster)]
    directory = config.run_directory / cluster
    request = {
        "do": RUN,
        "recipe": config.dump(),
        "relative_script": config.script and os.path.relpath(config.script),
        "cluster": cluster,
        "coordinator": coordinator,
        "secret": raw_secret(),
        "tls": os.environ.get(TLS, ""),
        "attempt": os.environ.get(ATTEMPT, ""),
        "token": write_token(directory),
        "notice_s": spec.grace_period_s,
        "held": inventory(directory, log_files),
        "has_run_log": (directory / SCHEMA_FILE).exists() and config.remote_storage_path is None,
    }
    with AgentConnection(spec, request, forward_output) as connection:
        signal.signal(signal.SIGINT, lambda *_: connection.send(LEAVE))
        signal.signal(signal.SIGTERM, lambda *_: connection.send(END))
        while (received := receive(connection.stdout)) is not None:
            chunk, data = received
            if chunk.file == LOG:
                forward_output(data)
            elif chunk == LOST_LOG:
                _send_run_log(directory, connection)
            else:
                write(directory, chunk, data)
        return connection.wait()


def _send_run_log(directory: Path, connection: AgentConnection) -> None:
    for chunk, data in Sender(directory, run_log_files, {}).new_chunks():
        connection.send(chunk.encode() + data)
    connection.send(LOST_LOG.encode())


def main(arguments: Sequence[str]) -> int:
    """Supervise the cluster given on the command line and return the exit code."""
    config, cluster, coordinator, *overrides = arguments
    if parent_pid := os.environ.get(LAUNCH_PID):
        exit_with_parent(int(parent_pid))
    try:
        return supervise(load_config(Path(config), overrides), cluster, coordinator)
    except (LaunchError, ConfigError) as error:
        kind = ExitKind.UNREACHABLE if isinstance(error, UnreachableError) else ExitKind.ERROR
        report_error(ExitRecord(str(error), kind))
        return 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
