"""`moe-fragment trace`: reaches a running cluster on this machine, over ssh or through its bucket."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Generator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from moe_fragment.launch.remote.agent import TRACE
from moe_fragment.launch.remote.connection import AgentConnection
from moe_fragment.launch.remote.file_sync import receive, write
from moe_fragment.observe.layout import SCHEMA_FILE
from moe_fragment.observe.step_time import WAITS
from moe_fragment.prose import join_names
from moe_fragment.remote_storage.address import remote_address
from moe_fragment.remote_storage.mirror import open_run
from moe_fragment.remote_storage.trace_relay import ask_through_bucket
from moe_fragment.run_directory import LAUNCHED_CONFIG, has_lock_file
from moe_fragment.schema import ConfigError
from moe_fragment.settings.fleet import FleetConfig
from moe_fragment.settings.recipe import load_config
from moe_fragment.status import fleet_status
from moe_fragment.tracing.mailbox import TRACES, TraceMailbox
from moe_fragment.tracing.messages import TraceError, TraceReply, TraceRequest, TraceState, failure


@dataclass(frozen=True)
class Trace:
    """A trace that has arrived on this machine."""

    cluster: str
    path: Path
    reply: TraceReply


def record_trace(
    run: str, cluster: str | None, request: TraceRequest, timeout_s: float, report: Callable[[str], None]
) -> Trace:
    """Record a trace of `run`, a run directory or an address in remote storage, and bring it to this machine.

    Args:
        cluster: default: the one that computes longest in a step, for which the other clusters wait.
        timeout_s: the longest wait for each of the cluster's replies.
        report: receives messages about the progress.

    Raises:
        ConfigError: the run or the cluster is not training.
        TraceError: the cluster does not answer, or cannot record.
    """
    cluster = _choose_cluster(fleet_status(run), cluster)
    folder, replies = _ask(run, cluster, request, timeout_s)
    with contextlib.closing(replies):
        for reply in replies:
            message = "".join(filter(str.isprintable, reply.message))
            if reply.state is TraceState.DONE:
                return Trace(cluster, folder / reply.file, reply.model_copy(update={"message": message}))
            if reply.state is TraceState.FAILED:
                raise TraceError(f"cluster {cluster} has recorded no trace: {message}")
            report(f"recording {message}" if message else f"waiting for the next step of cluster {cluster}")
    raise AssertionError("the last reply is final")


def _choose_cluster(status: Mapping[str, Any], name: str | None) -> str:
    run = status["run"]
    if status["state"] != "training":
        raise ConfigError(f"run {run} is {status['state']}; only a run that is training can be traced")
    clusters = {cluster["name"]: cluster for cluster in status["clusters"]}
    if name is None:
        training = [each for each, cluster in clusters.items() if cluster["state"] == "training"]
        logged = [each for each in training if clusters[each]["step"] is not None]
        name = max(logged or clusters, key=lambda each: _compute_s(status["step_time"].get(each)))
    if name not in clusters:
        raise ConfigError(
            f"--cluster: run {run} has no cluster {name!r}; its clusters are {join_names(clusters)}"
        )
    if clusters[name]["state"] != "training":
        raise ConfigError(f"cluster {name} is {clusters[name]['state']}; choose a --cluster that is training")
    if clusters[name]["step"] is None:
        raise ConfigError(
            f"there is no log of cluster {name} here; run this command on its machine, or give the run's address "
            "in remote storage"
        )
    return name


def _compute_s(times: Mapping[str, Any] | None) -> float:
    parts: dict[str, float] = times["parts"] if times else {}
    return sum(seconds for key, seconds in parts.items() if key not in WAITS.values())


def _ask(
    run: str, cluster: str, request: TraceRequest, timeout_s: float
) -> tuple[Path, Generator[TraceReply]]:
    """Return the local folder in which the trace arrives, and the cluster's replies."""
    if address := remote_address(run):
        bucket = open_run(address)
        folder = Path(TRACES, bucket.run, cluster)
        return folder, ask_through_bucket(bucket, cluster, request, timeout_s, folder)
    is_cluster = Path(run, SCHEMA_FILE).exists()
    directory = Path(run) if is_cluster else Path(run, cluster)
    launched = directory.resolve().parent / LAUNCHED_CONFIG
    # Without the cluster's lock, the directory is the launcher's copy of its logs.
    if not has_lock_file(directory) and launched.is_file():
        config = load_config(launched, [])
        return directory / TRACES, _ask_over_ssh(config, cluster, request, timeout_s, directory / TRACES)
    return directory / TRACES, TraceMailbox(directory).ask(request, timeout_s)


def _ask_over_ssh(
    config: FleetConfig, cluster: str, request: TraceRequest, timeout_s: float, target: Path
) -> Generator[TraceReply]:
    """Do what `TraceMailbox.ask` does, and copy the trace into the folder `target` before the last reply."""
    topology = config.fleet()
    order = {
        "do": TRACE,
        "directory": f"{config.out}/{config.name}/{cluster}",
        "request": request.model_dump(),
        "timeout_s": timeout_s,
    }
    # After an interrupt, the agent may be blocked in writing to this end of the pipe.
    with (
        AgentConnection(topology.clusters[topology.index(cluster)], order) as connection,
        connection.stdout as stream,
    ):
        while line := stream.readline():
            reply = TraceReply.model_validate_json(line)
            if reply.state is TraceState.DONE:
                received_bytes = 0
                while received := receive(stream):
                    write(target, *received)
                    received_bytes += received[0].size
                if received_bytes != reply.size_bytes:
                    break
            yield reply
    yield failure(
        request, "the connection to its host has ended, or its release of moe_fragment cannot record traces"
    )
