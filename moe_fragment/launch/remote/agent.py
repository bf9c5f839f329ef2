"""The agent that `moe-fragment launch` starts on a remote host over ssh.

The agent reads a JSON request from stdin. The request tells it to run a cluster, a node or the coordinator, or to
transfer files. Commands and heartbeats follow on stdin. Changes to the run directory are sent back on stdout, unless
the file system is shared. The launcher therefore needs no extra open port on the host.

If stdin closes or is silent for a minute, the cluster saves a checkpoint and exits. This keeps a cluster from training
unsupervised.
"""

from __future__ import annotations

import contextlib
import json
import os
import select
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import IO, Any

from moe_fragment.catalog.disk import list_directory
from moe_fragment.catalog.run import LISTING
from moe_fragment.coordination import SECRET, SECRET_FILE, Coordinator, FleetError
from moe_fragment.coordination.network import address_in, address_towards
from moe_fragment.coordination.tls_socket import TLS
from moe_fragment.launch.exit_record import ATTEMPT, ExitRecord, report_error
from moe_fragment.launch.hosts import gpu_selection, node_launcher_command
from moe_fragment.launch.join import join
from moe_fragment.launch.processes import (
    Launcher,
    environment,
    free_port,
    stop,
    stop_on_signals,
)
from moe_fragment.launch.remote.connection import READY
from moe_fragment.launch.remote.file_sync import (
    Chunk,
    Sender,
    has_token,
    inventory,
    log_files,
    result_files,
    write,
)
from moe_fragment.launch.remote.slurm import run_jobs
from moe_fragment.observe.layout import SCHEMA_FILE
from moe_fragment.run_directory import LAUNCHED_CONFIG, RunLock, make_directory
from moe_fragment.schema import ConfigError, parse_yaml
from moe_fragment.schema.files import replace_text
from moe_fragment.settings.fleet import FleetConfig
from moe_fragment.settings.recipe import Recipe
from moe_fragment.topology import Cluster
from moe_fragment.tracing.mailbox import TRACES, TraceMailbox
from moe_fragment.tracing.messages import TraceRequest

RUN = "run"
COPY = "copy"
LIST = "list"
TRACE = "trace"
RANKS = "ranks"
COORDINATE = "lead"
"""Values of a request's `do` field: run a cluster, copy its results, list its checkpoints, record a profiler trace, run
one host's ranks, or run the coordinator."""
LEAVE = b"leave\n"
END = b"end\n"
"""Commands on stdin: checkpoint and leave the fleet, or exit immediately."""
LOG = "launcher.log"
LOST_LOG = Chunk(".lost", 0, 0)
"""Asks the launcher for its copy of the run log. It also ends the chunks with which the launcher answers."""
_HEARTBEAT_TIMEOUT_S = 60.0
_COORDINATOR_TIMEOUT_S = 15.0
"""A remote coordinator exits after this long without a launcher heartbeat; short, to free its port for a restart."""
_EVERY_S = 0.5
_SECOND_SIGNAL_DELAY_S = 1.2
"""Delay before sending a second termination signal, so that `ShutdownHandler` does not treat the two as one."""


def run_cluster(request: dict[str, Any], output: IO[bytes]) -> None:
    """Run one cluster for a remote launcher, either directly or as Slurm jobs.

    `request["recipe"]` is the config as YAML text. Changes to the run directory are streamed to the launcher through
    `output`. `request["held"]` describes the files that the launcher already has, so that they are not sent again.
    """
    _use_credentials(request)
    cluster = request["cluster"]
    fields = parse_yaml(request["recipe"])
    if (script := fields.get("script")) and not os.path.exists(script):
        # The project is at another path here: `start.directory` stands for the launcher's working directory.
        fields["script"] = os.path.abspath(request["relative_script"])
    config = (FleetConfig if script else Recipe).from_dict(fields)
    directory = config.run_directory / cluster
    make_directory(directory)
    path = directory / LAUNCHED_CONFIG
    replace_text(path, config.dump())
    ended = threading.Event()
    streamer = None
    if not has_token(directory, request["token"]):
        if request.get("has_run_log") and not (directory / SCHEMA_FILE).exists():
            _restore_run_log(directory, output)
        earlier = inventory(directory, lambda _: [log] if (log := directory / LOG).is_file() else [])
        sender = Sender(directory, log_files, {**request["held"], LOG: (0, ""), **earlier})
        streamer = threading.Thread(target=_stream_files, args=(sender, output, ended), name="feed")
        streamer.start()
    threading.Thread(target=_watch_stdin, name="lifeline", daemon=True).start()
    try:
        _wait_for_previous_attempt(directory, request["notice_s"])
        address = None if config.object_store_path else request["coordinator"]
        start = config.fleet().clusters[config.fleet().index(cluster)].start
        if start is not None and start.slurm is not None:
            run_jobs(path, config, cluster, address, notice_s=request["notice_s"])
        else:
            join(path, cluster, coordinator=address, notice_s=request["notice_s"], quiet=True)
    finally:
        ended.set()
        if streamer is not None:
            streamer.join()


def _restore_run_log(directory: Path, output: IO[bytes]) -> None:
    """Fetch the log that this cluster has lost with its disk. A new one would overwrite the launcher's copy."""
    output.write(LOST_LOG.encode())
    output.flush()
    while (chunk := Chunk.decode(_read_line())) != LOST_LOG:
        data = bytearray()
        while len(data) < chunk.size:
            if not (received := os.read(0, chunk.size - len(data))):
                raise RuntimeError("the launcher has disconnected")
            data += received
        write(directory, chunk, bytes(data))


def _use_credentials(request: dict[str, Any]) -> None:
    """Take the launcher's secret, and its TLS setting unless this host has its own."""
    if request["secret"]:
        os.environ.update({SECRET: request["secret"], SECRET_FILE: ""})
    if tls := request.get("tls"):
        os.environ.setdefault(TLS, tls)


def send_listing(request: dict[str, Any], output: IO[bytes]) -> None:
    """Write the listing of a cluster's checkpoints to `output`."""
    output.write(LISTING.dump_json(list_directory(Path(request["directory"]).expanduser())) + b"\n")
    output.flush()


def send_results(request: dict[str, Any], output: IO[bytes]) -> None:
    """Send a cluster's logs and some of its checkpoints to `output`, for `moe-fragment collect`.

    First write the directory's listing, then read the paths of the chosen pieces from stdin.
    """
    directory = Path(request["directory"]).expanduser()
    send_listing(request, output)
    chosen = [*map(Path, json.loads(_read_line()))]
    is_shared = has_token(directory, request["token"])
    sender = Sender(
        directory, lambda _: [] if is_shared else result_files(directory, chosen), request["held"]
    )
    output.write(b"%d\n" % sender.missing_bytes())
    for chunk, data in sender.new_chunks():
        output.write(chunk.encode() + data)
    output.flush()


def send_trace(request: dict[str, Any], output: IO[bytes]) -> None:
    """Ask a running cluster for a trace. Write its replies to `output`, followed by the chunks of the trace."""
    directory = Path(request["directory"]).expanduser()
    replies = TraceMailbox(directory).ask(
        TraceRequest.model_validate(request["request"]), request["timeout_s"]
    )
    files = []
    with stop_on_signals(), contextlib.closing(replies):
        threading.Thread(target=_watch_stdin, name="lifeline", daemon=True).start()
        for reply in replies:
            output.write(reply.model_dump_json().encode() + b"\n")
            output.flush()
            if reply.file:
                files.append(directory / TRACES / reply.file)
    for chunk, data in Sender(directory / TRACES, lambda _: files, {}).new_chunks():
        output.write(chunk.encode() + data)
    output.flush()


def run_node(request: dict[str, Any], output: IO[bytes]) -> None:
    """Run this host's ranks of a multi-node cluster.

    Host 0 first writes the torch.distributed master address to `output`. By default, it uses the network interface that
    reaches the host named in `request["towards"]`. Every host then reads the master address from stdin.
    """
    os.environ.update({**request["environment"], **gpu_selection()})
    cluster = Cluster.read(request["cluster"])
    if request["host"] == 0:
        address = address_in(cluster, "inner_network") or address_towards(request["towards"])
        output.write(f"{address}:{free_port()}\n".encode())
        output.flush()
    master, _, port = _read_line().decode().strip().rpartition(":")
    launcher = (
        *node_launcher_command(cluster, request["host"]),
        f"--master_addr={master}",
        f"--master_port={port}",
    )
    with stop_on_signals():
        threading.Thread(target=_watch_stdin, name="lifeline", daemon=True).start()
        process = subprocess.Popen(
            [*launcher, *request["words"]],
            stdin=subprocess.DEVNULL,
            env=environment(),
            start_new_session=True,
        )
        try:
            sys.exit(process.wait())
        finally:
            stop([Launcher(cluster.name, 0, process, Path(os.devnull), 0)])


def run_coordinator(request: dict[str, Any], _pieces: IO[bytes]) -> None:
    """Run the coordinator on this host, for fleets whose clusters cannot reach the launcher's machine.

    The `LEAVE` command on stdin tells all clusters to checkpoint and exit.
    """
    _use_credentials(request)
    until_s = time.monotonic() + 2 * _COORDINATOR_TIMEOUT_S
    while True:
        try:
            coordinator = Coordinator(
                request["clusters"],
                host=request["host"],
                port=request["port"],
                heartbeat_timeout_s=request["heartbeat_timeout_s"],
            )
            break
        except FleetError:  # a previous coordinator that lost its connection may still hold the port
            if time.monotonic() > until_s:
                raise
            time.sleep(_EVERY_S)
    while select.select([0], [], [], _COORDINATOR_TIMEOUT_S)[0] and (data := os.read(0, 1024)):
        if LEAVE in data:
            coordinator.stop()
    coordinator.close()


def _wait_for_previous_attempt(directory: Path, notice_s: float) -> None:
    """Wait until an earlier launch of this cluster releases the lock on its run directory.

    That launch must first notice that its launcher is gone, and then has `notice_s` seconds to save a checkpoint.
    """
    deadline_s = time.monotonic() + 2 * _HEARTBEAT_TIMEOUT_S + notice_s
    while True:
        try:
            RunLock(directory).release()
            return
        except ConfigError:
            if time.monotonic() > deadline_s:
                raise
            time.sleep(_EVERY_S)


def _stream_files(sender: Sender, output: IO[bytes], ended: threading.Event) -> None:
    """Stream file changes until the cluster has exited, including its final writes."""
    last = False
    try:
        while not last:
            last = ended.wait(_EVERY_S)
            for chunk, data in sender.new_chunks():
                output.write(chunk.encode() + data)
            output.flush()
    except OSError:  # the connection is closed, which `_watch_stdin` handles
        return


def _watch_stdin() -> None:
    """Stop this process when the launcher asks for it or disappears.

    The `LEAVE` command on stdin triggers a SIGTERM, so the cluster saves a checkpoint and exits. A closed stdin or a
    heartbeat timeout has the same effect. The `END` command forces a stop with a second SIGTERM.
    """
    received = b""
    signalled = False
    while END not in received:
        ready, _, _ = select.select([0], [], [], _HEARTBEAT_TIMEOUT_S)
        data = os.read(0, 1024) if ready else b""
        received = received[-len(LEAVE) :] + data
        if not signalled and (not data or LEAVE in received):
            os.kill(os.getpid(), signal.SIGTERM)
            signalled = True
        if not data:
            return
    for _ in range(1 if signalled else 2):
        os.kill(os.getpid(), signal.SIGTERM)
        time.sleep(_SECOND_SIGNAL_DELAY_S)


def main() -> None:
    """Serve the JSON request on the first line of stdin. Exit codes are those of `moe-fragment join`."""
    output = os.fdopen(os.dup(1), "wb")
    os.dup2(2, 1)  # printed output goes to the launcher log, not into the file stream
    output.write(READY)
    output.flush()
    request = json.loads(_read_line() or b"{}")
    os.environ[ATTEMPT] = request.get("attempt", "")
    try:
        {
            RUN: run_cluster,
            COPY: send_results,
            LIST: send_listing,
            TRACE: send_trace,
            RANKS: run_node,
            COORDINATE: run_coordinator,
            None: lambda *_: None,
        }[request.get("do")](request, output)
    except (ValueError, OSError) as error:
        _exit_with(error, 2)
    except RuntimeError as error:
        _exit_with(error, 1)
    except KeyboardInterrupt:
        sys.exit(130)


def _read_line() -> bytes:
    """Read a non-blank line from stdin, unbuffered so that later commands are not consumed. Return b"" at EOF."""
    line = b""
    while not line.endswith(b"\n"):
        if not (data := os.read(0, 1)):
            return b""
        line += data
    return line if line.strip() else _read_line()


def _exit_with(error: Exception, code: int) -> None:
    report_error(ExitRecord(str(error).splitlines()[0]))
    sys.exit(code)


if __name__ == "__main__":
    main()
