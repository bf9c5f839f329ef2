"""Multi-process test fleets: one process per rank, one DeepSpeed world per cluster, and a real fabric.

A fleet takes seconds to start, so tests reuse it and send it *cases*: module-level functions `case(rank,
*args)` that all ranks run together. If a rank raises, the test fails with its traceback. On a timeout, the
test fails with the Python stack of every unresponsive rank. Either failure kills the fleet, and the next test
gets a new one.

Ranks are forked from a server that has imported the heavy packages. They cannot outlive the tests: the server
exits with the test process, and the kernel then kills the ranks.
"""

from __future__ import annotations

import contextlib
import ctypes
import faulthandler
import gc
import itertools
import multiprocessing
import multiprocessing.connection
import multiprocessing.forkserver
import os
import pickle
import shutil
import signal
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import TYPE_CHECKING, Any
from unittest import mock

from tests import simulated_accelerator
from tests.patience import limits, scale_limit, scale_timeout, scale_wait

if TYPE_CHECKING:
    from moe_fragment.fabric import Fabric
    from moe_fragment.topology import Topology

NAMES = ("ada", "bob", "cyd", "dan")
START_TIMEOUT_S = 180.0
CASE_TIMEOUT_S = 180.0
GRACE_S = scale_wait(8.0)
"""Time for the other ranks to finish after one has raised. They are usually blocked on the failed rank."""
LOG_LINES = 60
MAX_RANKS = 18
"""Limit on the total ranks of all running fleets."""

_PR_SET_PDEATHSIG = 1
_SUSPENDED_S = 86400.0
"""The coordinator's heartbeat timeout, which must cover the time that ranks are suspended between cases."""


@dataclass(frozen=True)
class Place:
    """The cluster index and rank of one process in a fleet."""

    sizes: tuple[int, ...]
    cluster: int
    rank: int
    simulated: bool = False
    """Whether the process has the simulated accelerator."""
    gpu: bool = False
    """Whether the process has a CUDA device. The ranks of a cluster need one each, but clusters share them."""

    @property
    def device(self) -> str:
        """The device on which this process trains."""
        if self.gpu:
            return f"cuda:{self.rank}"
        return f"{simulated_accelerator.DEVICE}:{self.rank}" if self.simulated else "cpu"

    @property
    def size(self) -> int:
        """The number of ranks in this cluster."""
        return self.sizes[self.cluster]

    def __str__(self) -> str:
        return f"cluster {NAMES[self.cluster]} rank {self.rank}"


@dataclass
class Rank:
    """The per-process context that is passed to every case."""

    place: Place
    topology: Topology
    fabric: Fabric
    stages: int = 1
    keep: dict[str, Any] = field(default_factory=dict)
    groups: set[Any] = field(default_factory=set)
    """Process groups that outlive a case."""
    _step: int = -1

    def next_step(self) -> int:
        """Return a step number that is unused on this fabric and equal on every rank."""
        self._step += 1
        return self._step


_scopes = itertools.count()


@contextlib.contextmanager
def separate_gathers(fabric: Fabric) -> Iterator[None]:
    """Give the keys of `fabric.gather` a new prefix, because the coordinator keeps some results of earlier cases."""
    number = next(_scopes)
    gather = fabric.gather

    def gather_anew(key: str, value: Any, **options: Any) -> list[Any]:
        return gather(f"life {number} {key}", value, **options)

    with mock.patch.object(fabric, "gather", gather_anew):
        yield


class FleetFailure(AssertionError):
    """A case failed or hung on some rank; the message has every rank's traceback or stacks."""


def topology_of(
    sizes: tuple[int, ...], *, bandwidth: str = "1 Gbit/s", rtt: str = "20 ms", jitter: str = "0 ms"
) -> Topology:
    """Return a local topology of clusters with these sizes and identical links between all pairs."""
    from moe_fragment.topology import Topology

    names = NAMES[: len(sizes)]
    return Topology.from_dict(
        {
            "clusters": [{"name": name, "processes": size} for name, size in zip(names, sizes, strict=True)],
            "links": [
                {"between": [one, other], "bandwidth": bandwidth, "rtt": rtt, "jitter": jitter}
                for index, one in enumerate(names)
                for other in names[index + 1 :]
            ],
        }
    )


class Fleet:
    """A running fleet with `sizes` ranks per cluster and `stages` pipeline stages. Use the `fleets` fixture."""

    def __init__(
        self, sizes: tuple[int, ...], stages: int = 1, simulated: bool = False, gpu: bool = False
    ) -> None:
        from moe_fragment.fabric import Coordinator
        from moe_fragment.runtime.process_group import free_port

        self.sizes = sizes
        self.places = [
            Place(sizes, cluster, rank, simulated, gpu)
            for cluster, size in enumerate(sizes)
            for rank in range(size)
        ]
        self.alive = True
        self._logs = Path(tempfile.mkdtemp(prefix="fleet-"))
        self._coordinator = Coordinator(len(sizes), heartbeat_timeout_s=_SUSPENDED_S)
        self._processes: list[BaseProcess] = []
        self._pipes: list[Connection] = []
        # The fork server has imported DeepSpeed, which has then chosen the CPU.
        context = multiprocessing.get_context("spawn" if gpu else "forkserver")
        _start_server()
        ports = [free_port() for _ in sizes]
        try:
            for place in self.places:
                ours, theirs = context.Pipe()
                process = context.Process(
                    target=_serve,
                    args=(
                        place,
                        self._coordinator.address,
                        ports[place.cluster],
                        stages,
                        str(self._log(place)),
                        theirs,
                    ),
                    daemon=True,
                )
                process.start()
                theirs.close()
                self._processes.append(process)
                self._pipes.append(ours)
            self._collect("start", START_TIMEOUT_S)
        except BaseException:
            self.kill()
            raise

    def run(
        self, case: Callable[..., Any], *arguments: Any, timeout_s: float = CASE_TIMEOUT_S
    ) -> list[list[Any]]:
        """Run `case(rank, *arguments)` on all ranks; returns its results by cluster and rank.

        `timeout_s` is for a quiet machine, as everywhere in the tests (see `tests.patience`).

        Raises:
            FleetFailure: a rank raised or did not answer in time.
        """
        assert self.alive, "this fleet was ended by an earlier failure"
        message = pickle.dumps((case, arguments))
        try:
            self._signal(signal.SIGCONT)
            for pipe in self._pipes:
                pipe.send_bytes(message)
            answers = self._collect(getattr(case, "__name__", str(case)), timeout_s)
            self._signal(signal.SIGSTOP)
        except BaseException:
            self.kill()
            raise
        results = iter(answers)
        return [[next(results) for _ in range(size)] for size in self.sizes]

    def _signal(self, number: signal.Signals) -> None:
        """Signal all ranks, to suspend them between cases or to resume them.

        An idle rank's threads wake 100 times a second, so idle fleets would otherwise use a third of a core.
        """
        for process in self._processes:
            if process.pid is not None:
                os.kill(process.pid, number)

    def _collect(self, what: str, timeout_s: float) -> list[Any]:
        """Wait for every rank's result and return the results in the order of `places`."""
        waiting = dict(enumerate(self._pipes))
        answers: dict[int, Any] = {}
        errors: dict[int, str] = {}
        timeout_s = scale_limit(timeout_s)
        deadline = time.monotonic() + timeout_s
        while waiting and (left_s := deadline - time.monotonic()) > 0:
            ready = multiprocessing.connection.wait(list(waiting.values()), left_s)
            for index in [index for index, pipe in waiting.items() if pipe in ready]:
                pipe = waiting.pop(index)
                try:
                    ok, answer = pickle.loads(pipe.recv_bytes())
                except EOFError, ConnectionError:
                    self._processes[index].join(GRACE_S)
                    ok, answer = False, f"the process died (exit code {self._processes[index].exitcode})"
                if ok:
                    answers[index] = answer
                else:
                    errors[index] = f"{answer}\n{self._log_tail(self.places[index])}"
                    deadline = min(deadline, time.monotonic() + GRACE_S)
        if not errors and not waiting:
            return [answers[index] for index in range(len(self.places))]
        raise FleetFailure(self._describe(what, timeout_s, errors, list(waiting)))

    def _describe(self, what: str, timeout_s: float, errors: dict[int, str], silent: list[int]) -> str:
        for index in silent:
            pid = self._processes[index].pid
            if pid is not None:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGUSR1)
        if silent:
            time.sleep(scale_wait(1.0))  # for the stacks to be written
        lines = [f"{what} on a fleet of {' + '.join(map(str, self.sizes))} ranks:"]
        lines += [f"\n{self.places[index]} failed:\n{text}" for index, text in errors.items()]
        reason = "after another rank failed" if errors else f"within {timeout_s:g} s"
        lines += [
            f"\n{self.places[index]} did not answer {reason}:\n{self._log_tail(self.places[index])}"
            for index in silent
        ]
        return "\n".join(lines)

    def _log(self, place: Place) -> Path:
        return self._logs / f"{NAMES[place.cluster]}-{place.rank}.log"

    def _log_tail(self, place: Place) -> str:
        with contextlib.suppress(OSError):
            return "\n".join(self._log(place).read_text(errors="replace").splitlines()[-LOG_LINES:])
        return ""

    def kill(self) -> None:
        """Kill every rank and its child processes."""
        if not self.alive:
            return
        self.alive = False
        for process in self._processes:
            if process.pid is not None and process.is_alive():
                with contextlib.suppress(ProcessLookupError, PermissionError):
                    os.killpg(process.pid, signal.SIGKILL)
                process.kill()  # it may not lead a process group yet
        for process in self._processes:
            process.join(scale_timeout(5.0))
        for pipe in self._pipes:
            pipe.close()
        self._coordinator.close()
        shutil.rmtree(self._logs, ignore_errors=True)


class Fleets:
    """A cache of running fleets. Above `MAX_RANKS`, it kills the least recently used to free CPU and memory."""

    def __init__(self) -> None:
        self._running: dict[tuple[tuple[int, ...], int, bool, bool], Fleet] = {}  # least recently used first

    def __call__(self, *sizes: int, stages: int = 1, simulated: bool = False, gpu: bool = False) -> Fleet:
        """Return a fleet with these cluster sizes and pipeline stages, starting it if necessary.

        With `simulated`, its ranks have the simulated accelerator, and the test is skipped if that cannot be built.
        With `gpu`, they have CUDA devices, and the test needs the marker `gpu`.
        """
        if simulated:
            simulated_accelerator.require()
        key = (sizes, stages, simulated, gpu)
        fleet = self._running.pop(key, None)
        if fleet is None or not fleet.alive:
            while self._running and sum(sum(up) for up, *_ in self._running) + sum(sizes) > MAX_RANKS:
                self._running.pop(next(iter(self._running))).kill()
            fleet = Fleet(*key)
        self._running[key] = fleet
        return fleet

    def close(self) -> None:
        """Kill all fleets and the fork server."""
        for fleet in self._running.values():
            fleet.kill()
        _stop_server()


def _start_server() -> None:
    """Start the fork server unless it is running. It finds the module to preload through its working directory."""
    multiprocessing.set_forkserver_preload(["tests.warm.preload"])
    with contextlib.chdir(Path(__file__).parents[2]):
        multiprocessing.forkserver.ensure_running()


def _stop_server() -> None:
    """Kill the fork server, whose normal exit takes seconds to unload its imports."""
    from multiprocessing.forkserver import _forkserver  # type: ignore[attr-defined]

    pid = getattr(_forkserver, "_forkserver_pid", None)
    if pid is not None:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
        _forkserver._stop()


def _serve(place: Place, coordinator: str, master_port: int, stages: int, log: str, pipe: Connection) -> None:
    """Run one rank: join the fleet, then execute cases from the pipe until it closes."""
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    os.setsid()
    output = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    os.dup2(output, 1)
    os.dup2(output, 2)
    # The inherited streams may still be redirected by the test that started the fork server.
    sys.stdout = os.fdopen(1, "w", buffering=1, closefd=False)
    sys.stderr = os.fdopen(2, "w", buffering=1, closefd=False)
    faulthandler.enable(file=output)
    faulthandler.register(signal.SIGUSR1, file=output, all_threads=True)
    os.environ["TORCH_EXTENSIONS_DIR"] = str(Path(log).parent / "compiled")
    # Exclude the inherited objects from garbage collection, which would touch and thus copy all their pages.
    gc.freeze()
    rank = _answer(pipe, _join, place, coordinator, master_port, stages, keep_result=True)
    gc.freeze()
    while rank is not None:
        try:
            case, arguments = pickle.loads(pipe.recv_bytes())
        except EOFError:
            break
        except Exception:
            pipe.send_bytes(pickle.dumps((False, traceback.format_exc())))
            continue
        _end_groups_of_last_case(rank)
        _answer(pipe, case, rank, *arguments)
    os._exit(0)  # without the destructors of process groups, which wait for their peers


def _end_groups_of_last_case(rank: Rank) -> None:
    """Destroy the process groups of the previous case, which every rank has finished by now.

    Each group has a thread that wakes 100 times a second, and a pipeline engine creates a dozen groups.
    """
    import torch.distributed as dist

    gc.collect()
    for group in set(dist.distributed_c10d._world.pg_map) - rank.groups:
        dist.destroy_process_group(group)


def _answer(pipe: Connection, act: Callable[..., Any], *arguments: Any, keep_result: bool = False) -> Any:
    result = None
    try:
        result = act(*arguments)
        message = pickle.dumps((True, None if keep_result else result))
    except BaseException:
        message = pickle.dumps((False, traceback.format_exc()))
    with contextlib.suppress(BrokenPipeError):
        pipe.send_bytes(message)
    return result


def _join(place: Place, coordinator: str, master_port: int, stages: int) -> Rank:
    os.environ.update(
        RANK=str(place.rank),
        WORLD_SIZE=str(place.size),
        LOCAL_SIZE=str(place.size),
        LOCAL_RANK=str(place.rank),
        MASTER_ADDR="localhost",
        MASTER_PORT=str(master_port),
        DS_ACCELERATOR="cuda" if place.gpu else "cpu",
        OMP_NUM_THREADS="1",
    )
    import deepspeed
    import torch

    from moe_fragment.fabric import FabricConfig, connect
    from moe_fragment.runtime.process_group import init_cluster

    torch.set_num_threads(1)
    if place.simulated:
        simulated_accelerator.install()
    if place.device != "cpu":
        deepspeed.get_accelerator().set_device(place.rank)
    init_cluster(deepspeed.get_accelerator().communication_backend_name())
    topology = topology_of(place.sizes)
    config = FabricConfig(**limits(join=80, quorum=60, exchange=20, heartbeat=10))
    fabric = connect(
        topology,
        config,
        cluster=NAMES[place.cluster],
        coordinator=coordinator,
        facts={"sizes": list(place.sizes), "stages": stages},
        side=True,
        replicas=True,
        stages=stages,
    )
    deepspeed.utils.groups._clone_world_group()  # kept by DeepSpeed for all engines
    return Rank(place, topology, fabric, stages, groups=set(torch.distributed.distributed_c10d._world.pg_map))
