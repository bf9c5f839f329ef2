"""The far end of a launch: runs one cluster where its machines are, for as long as the launch wants it.

`tether` starts it there, `python -m moe_fragment.launch.remote.agent`, and says on its standard input what is to be done. That
is its lifeline too: when it ends, or is silent for a minute, the cluster saves and leaves the fleet, as after SIGTERM.
To its standard output goes what the run directory gains, unless the launch can see it itself. So a cluster needs no
port that the launch could call, and nothing trains on that nobody watches.
"""

from __future__ import annotations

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

from moe_fragment.coordination import SECRET, SECRET_FILE, Coordinator, FleetError
from moe_fragment.coordination.network import address_in, address_towards
from moe_fragment.launch.join import join
from moe_fragment.launch.processes import (
    LAUNCHER,
    Launcher,
    environment,
    free_port,
    stop,
    stop_on_signals,
)
from moe_fragment.launch.remote.connection import READY
from moe_fragment.launch.remote.file_sync import Sender, held, is_marked, log_files, results
from moe_fragment.launch.remote.slurm import run_jobs
from moe_fragment.run_directory import RunLock, make_directory, saved_steps
from moe_fragment.schema import ConfigError, parse_yaml
from moe_fragment.settings.recipe import Recipe
from moe_fragment.topology import Cluster

RUN, COPY, RANKS, LEAD = "run", "copy", "ranks", "lead"
"""What may be ordered."""
LEAVE, END = b"leave\n", b"end\n"
"""Orders: the cluster is to save and leave, or to end at once."""
LOG = "launcher.log"
_PATIENCE_S = 60.0
_SILENCE_S = 15.0
"""The same for the coordinator, as the next one needs its port."""
_EVERY_S = 0.5
_TWICE_S = 1.2
"""A second signal is one that comes so long after the first."""


def run(order: dict[str, Any], pieces: IO[bytes]) -> None:
    """Run a cluster to its end; see `moe_fragment.launch.join.join` for what is raised.

    Args:
        order: `recipe` (its text), `cluster`, `coordinator`, `secret`, `token`, `notice_s`, and what the other side has
            (`held`).
        pieces: where news of the run directory go.
    """
    if order["secret"]:
        os.environ.update({SECRET: order["secret"], SECRET_FILE: ""})
    cluster = order["cluster"]
    recipe = Recipe.from_dict(parse_yaml(order["recipe"]))
    directory = recipe.run_directory / cluster
    make_directory(directory)
    path = directory / ".launched.yaml"
    path.write_text(order["recipe"], encoding="utf-8")
    ended = threading.Event()
    feeder = None
    if not is_marked(directory, order["token"]):
        earlier = held(directory, lambda _: [log] if (log := directory / LOG).is_file() else [])
        sender = Sender(directory, log_files, {**order["held"], LOG: (0, ""), **earlier})
        feeder = threading.Thread(target=_feed, args=(sender, pieces, ended), name="feed")
        feeder.start()
    threading.Thread(target=_listen, name="lifeline", daemon=True).start()
    try:
        _wait_for_an_earlier_life(directory)
        address = None if recipe.meeting_place else order["coordinator"]
        start = recipe.fleet().clusters[recipe.fleet().index(cluster)].start
        if start is not None and start.slurm is not None:
            run_jobs(path, recipe, cluster, address, notice_s=order["notice_s"])
        else:
            join(path, cluster, coordinator=address, notice_s=order["notice_s"], quiet=True)
    finally:
        ended.set()
        if feeder is not None:
            feeder.join()


def copy(order: dict[str, Any], pieces: IO[bytes]) -> None:
    """Say which checkpoints a cluster has, and send its log and the one that is asked for then.

    Args:
        order: `directory`, `token`, and what the other side has (`held`).
        pieces: where they go.
    """
    directory = Path(order["directory"]).expanduser()
    pieces.write(json.dumps(saved_steps(directory)).encode() + b"\n")
    pieces.flush()
    step = int(_read_line())
    seen = is_marked(directory, order["token"])
    sender = Sender(directory, lambda _: [] if seen else results(directory, step), order["held"])
    pieces.write(b"%d\n" % sender.missing_bytes())
    for piece, data in sender.news():
        pieces.write(piece.encode() + data)
    pieces.flush()


def ranks(order: dict[str, Any], pieces: IO[bytes]) -> None:
    """Run the ranks that a cluster of several hosts has on this one; see `spread`.

    Args:
        order: the `cluster`, as a topology has it; which `host` of it this is; `towards`, an address of another one;
            `world`, `words` and `environment` for the launcher.
        pieces: the first host says there where the ranks meet, and all are told.
    """
    os.environ.update(order["environment"])
    if order["host"] == 0:
        own = address_in(Cluster.read(order["cluster"]), "inner_network") or address_towards(order["towards"])
        pieces.write(f"{own}:{free_port()}\n".encode())
        pieces.flush()
    master, _, port = _read_line().decode().strip().rpartition(":")
    where = (f"--node_rank={order['host']}", f"--master_addr={master}", f"--master_port={port}")
    with stop_on_signals():
        threading.Thread(target=_listen, name="lifeline", daemon=True).start()
        process = subprocess.Popen(
            [*LAUNCHER, order["world"], *where, *order["words"]],
            stdin=subprocess.DEVNULL,
            env=environment(),
            start_new_session=True,
        )
        try:
            sys.exit(process.wait())
        finally:
            stop([Launcher(order["cluster"]["name"], 0, process, Path(os.devnull), 0)])


def lead(order: dict[str, Any], _pieces: IO[bytes]) -> None:
    """Be the fleet's coordinator, for a launch on a machine that clusters do not reach; `LEAVE` is for all of them.

    Args:
        order: the fleet's `secret`; `clusters`, `port`, `heartbeat_timeout_s` and `host` of the coordinator.
    """
    os.environ.update({SECRET: order["secret"], SECRET_FILE: ""})
    until_s = time.monotonic() + 2 * _SILENCE_S
    while True:
        try:
            coordinator = Coordinator(
                order["clusters"],
                host=order["host"],
                port=order["port"],
                heartbeat_timeout_s=order["heartbeat_timeout_s"],
            )
            break
        except FleetError:  # an earlier one whose lifeline broke may not have noticed yet
            if time.monotonic() > until_s:
                raise
            time.sleep(_EVERY_S)
    while select.select([0], [], [], _SILENCE_S)[0] and (said := os.read(0, 1024)):
        if LEAVE in said:
            coordinator.stop()
    coordinator.close()


def _wait_for_an_earlier_life(directory: Path) -> None:
    """One whose lifeline broke may not have noticed yet.

    Raises:
        ConfigError: it goes on.
    """
    patience_s = time.monotonic() + 2 * _PATIENCE_S
    while True:
        try:
            RunLock(directory).release()
            return
        except ConfigError:
            if time.monotonic() > patience_s:
                raise
            time.sleep(_EVERY_S)


def _feed(sender: Sender, pieces: IO[bytes], ended: threading.Event) -> None:
    """Send news until the cluster has ended, and what it wrote last."""
    last = False
    try:
        while not last:
            last = ended.wait(_EVERY_S)
            for piece, data in sender.news():
                pieces.write(piece.encode() + data)
            pieces.flush()
    except OSError:  # nobody listens, which ends the lifeline too
        return


def _listen() -> None:
    """Take orders; when there are none any more, the cluster leaves."""
    heard, told = b"", False
    while END not in heard:
        ready, _, _ = select.select([0], [], [], _PATIENCE_S)
        said = os.read(0, 1024) if ready else b""
        heard = heard[-len(LEAVE) :] + said
        if not told and (not said or LEAVE in heard):
            os.kill(os.getpid(), signal.SIGTERM)
            told = True
        if not said:
            return
    for _ in range(1 if told else 2):
        os.kill(os.getpid(), signal.SIGTERM)
        time.sleep(_TWICE_S)


def main() -> None:
    """Do what the first line of standard input says; 0 when the run is complete or the cluster has left, else as
    `moe-fragment join`.
    """
    pieces = os.fdopen(os.dup(1), "wb")
    os.dup2(2, 1)  # whatever is printed goes to the launch's log
    pieces.write(READY)
    pieces.flush()
    order = json.loads(_read_line() or b"{}")
    try:
        {RUN: run, COPY: copy, RANKS: ranks, LEAD: lead, None: lambda *_: None}[order.get("do")](
            order, pieces
        )
    except (ValueError, OSError) as error:
        _end(error, 2)
    except RuntimeError as error:
        _end(error, 1)
    except KeyboardInterrupt:
        sys.exit(130)


def _read_line() -> bytes:
    """From standard input, and not through a buffer, which would keep the orders after it; empty if it ends."""
    line = b""
    while not line.endswith(b"\n"):
        if not (said := os.read(0, 1)):
            return b""
        line += said
    return line if line.strip() else _read_line()


def _end(error: Exception, code: int) -> None:
    sys.stderr.write(f"moe-fragment: {str(error).splitlines()[0]}\n")
    sys.exit(code)


if __name__ == "__main__":
    main()
