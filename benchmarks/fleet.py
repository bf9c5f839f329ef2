"""Groups of processes that run benchmark cases together, started once and driven in turns.

Two groups may be up at the same time, one per side of a comparison: while one works, the other waits in a pipe and
costs nothing, so the sides can take turns (A B A B ...) and a busy machine slows both alike. Every rank has one thread.
"""

from __future__ import annotations

import argparse
import contextlib
import csv
import itertools
import json
import multiprocessing
import os
import pickle
import statistics
import sys
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from multiprocessing.connection import Connection
from pathlib import Path
from typing import TYPE_CHECKING, Any

from benchmarks.relay import INTERFACE, Network, enter, inside

if TYPE_CHECKING:
    from moe_fragment.fabric import Fabric
    from moe_fragment.topology import Topology

ROOT = Path(__file__).parents[1]
NAMES = ("ada", "bob", "cyd", "dan")
ANSWER_TIMEOUT_S = 600.0
_PRELOAD = ["torch", "deepspeed", "transformers.models.qwen3_moe.modeling_qwen3_moe"]


@dataclass(frozen=True, kw_only=True)
class Wiring:
    """How the processes of a group are joined.

    `sizes` are ranks per cluster. Without `fabric` all of them are one plain torch.distributed world.
    `bandwidth` and `rtt` are emulated on the links between clusters; None leaves them as fast as the machine is. The
    ranks of a cluster may be a pipeline of `stages`.

    `links`, as a topology writes them, stand for bandwidth and rtt where pairs differ. With a `network` nothing is
    emulated: each cluster runs in a namespace of its own, and its packets take the network's time. `side` connects a
    side rail, for syncs that outlast steps.

    On the `device` cuda all ranks share the first GPU, so that clusters must have one rank each: NCCL takes no two.
    """

    sizes: tuple[int, ...]
    fabric: bool = True
    bandwidth: str | None = None
    rtt: str | None = None
    stages: int = 1
    links: tuple[dict[str, Any], ...] = ()
    network: Network | None = None
    side: bool = False
    device: str = "cpu"

    @property
    def names(self) -> tuple[str, ...]:
        """Names of the clusters."""
        return NAMES[: len(self.sizes)]

    @property
    def emulated(self) -> bool:
        """Whether the fabric holds messages back."""
        return self.network is None and (self.bandwidth is not None or bool(self.links))

    def address(self, cluster: int) -> str:
        """Where others reach the ranks of a cluster."""
        return self.network.addresses[cluster] if self.network is not None else "localhost"

    def topology(self) -> Topology:
        """Clusters and links."""
        from moe_fragment.topology import Topology

        links = self.links or [
            {"between": [a, b], "bandwidth": self.bandwidth or "1 Gbit/s", "rtt": self.rtt or "10 ms"}
            for a, b in itertools.combinations(self.names, 2)
        ]
        clusters = [
            {"name": name, "processes": size, "address": self.address(cluster)}
            for cluster, (name, size) in enumerate(zip(self.names, self.sizes, strict=True))
        ]
        return Topology.from_dict({"clusters": clusters, "links": list(links)})


@dataclass
class Rank:
    """What a case gets: its place, the fabric if there is one, and a dict that lives as long as the process."""

    cluster: int
    local_rank: int
    wiring: Wiring
    topology: Topology | None
    fabric: Fabric | None
    keep: dict[str, Any]

    @property
    def place(self) -> int:
        """Position among all ranks of the group."""
        return sum(self.wiring.sizes[: self.cluster]) + self.local_rank


class Group:
    """Running processes; see `start`."""

    def __init__(self, wiring: Wiring) -> None:
        from moe_fragment.fabric import Coordinator
        from moe_fragment.runtime.process_group import free_port

        os.environ.update(DS_ACCELERATOR=wiring.device, OMP_NUM_THREADS="1")
        # Of a network, the coordinator is in the first cluster.
        with inside(wiring.network.namespaces[0]) if wiring.network is not None else contextlib.nullcontext():
            self._coordinator = (
                Coordinator(len(wiring.sizes), host=wiring.address(0)) if wiring.fabric else None
            )
        address = self._coordinator.address if self._coordinator else ""
        # What has looked for a GPU cannot be forked any more.
        context = multiprocessing.get_context("forkserver" if wiring.device == "cpu" else "spawn")
        context.set_forkserver_preload(_PRELOAD)
        self._pipes: list[Connection] = []
        self._processes = []
        world_port = free_port()
        for cluster, size in enumerate(wiring.sizes):
            port = free_port() if wiring.fabric else world_port
            for local_rank in range(size):
                ours, theirs = context.Pipe()
                process = context.Process(
                    target=_serve, args=(wiring, cluster, local_rank, port, address, theirs), daemon=True
                )
                process.start()
                theirs.close()
                self._pipes.append(ours)
                self._processes.append(process)

    def ready(self) -> None:
        """Wait until every rank has joined."""
        self._answers()

    def run(self, case: Callable[..., Any], *arguments: Any) -> list[Any]:
        """Run `case(rank, *arguments)` on every rank; returns the answers by place.

        Raises:
            RuntimeError: a rank raised, died or did not answer; the message has its traceback.
        """
        for pipe in self._pipes:
            pipe.send_bytes(pickle.dumps((case, arguments)))
        return self._answers()

    def _answers(self) -> list[Any]:
        answers = []
        for place, pipe in enumerate(self._pipes):
            if not pipe.poll(ANSWER_TIMEOUT_S):
                raise RuntimeError(f"rank {place} did not answer within {ANSWER_TIMEOUT_S:g} s")
            try:
                ok, answer = pickle.loads(pipe.recv_bytes())
            except EOFError:
                raise RuntimeError(f"rank {place} ended") from None
            if not ok:
                raise RuntimeError(f"rank {place}: {answer}")
            answers.append(answer)
        return answers

    def close(self) -> None:
        """End the processes."""
        for process in self._processes:
            process.kill()
        for process in self._processes:
            process.join()
        if self._coordinator is not None:
            self._coordinator.close()


@contextmanager
def start(*wirings: Wiring) -> Iterator[list[Group]]:
    """Groups of processes for the time of a `with` block, one per wiring."""
    groups = [Group(wiring) for wiring in wirings]
    try:
        for group in groups:
            group.ready()
        yield groups
    finally:
        for group in groups:
            group.close()


def _serve(
    wiring: Wiring, cluster: int, local_rank: int, port: int, coordinator: str, pipe: Connection
) -> None:
    os.dup2(2, 1)  # standard output belongs to the benchmark's answer
    try:
        if wiring.network is not None:
            enter(wiring.network.namespaces[cluster])
        rank = _join(wiring, cluster, local_rank, port, coordinator)
        pipe.send_bytes(pickle.dumps((True, None)))
        while True:
            case, arguments = pickle.loads(pipe.recv_bytes())
            pipe.send_bytes(pickle.dumps((True, case(rank, *arguments))))
    except EOFError:
        pass
    except BaseException:
        pipe.send_bytes(pickle.dumps((False, traceback.format_exc())))
    os._exit(0)  # without the destructors of process groups, which wait for their peers


def _join(wiring: Wiring, cluster: int, local_rank: int, port: int, coordinator: str) -> Rank:
    size = here = wiring.sizes[cluster]
    first = 0
    if not wiring.fabric:
        size, first = sum(wiring.sizes), sum(wiring.sizes[:cluster])
        if wiring.network is None:
            here = size
        else:
            os.environ["GLOO_SOCKET_IFNAME"] = INTERFACE
    os.environ.update(
        RANK=str(first + local_rank),
        LOCAL_RANK=str(local_rank),
        WORLD_SIZE=str(size),
        LOCAL_SIZE=str(here),
        MASTER_ADDR="localhost" if wiring.fabric else wiring.address(0),
        MASTER_PORT=str(port),
    )
    import torch

    torch.set_num_threads(1)
    if wiring.device != "cpu":
        torch.cuda.init()  # `settle` and what is below it ask whether that has been done
    from moe_fragment.runtime.process_group import init_cluster

    init_cluster("gloo" if wiring.device == "cpu" else "nccl")
    if not wiring.fabric:
        return Rank(cluster, local_rank, wiring, None, None, {})
    from moe_fragment.fabric import FabricConfig, connect

    topology = wiring.topology()
    fabric = connect(
        topology,
        FabricConfig(emulate=wiring.emulated),
        cluster=wiring.names[cluster],
        coordinator=coordinator,
        facts={"sizes": list(wiring.sizes)},
        side=wiring.side,
        stages=wiring.stages,
    )
    return Rank(cluster, local_rank, wiring, topology, fabric, {})


def settle() -> None:
    """Wait until the GPU has done what this process gave it, if it uses one."""
    import torch

    if torch.cuda.is_initialized():
        torch.cuda.synchronize()


def held_bytes() -> int:
    """Memory that this process has now: the GPU's if it uses one."""
    import torch

    return torch.cuda.memory_allocated() if torch.cuda.is_initialized() else _status_bytes("VmRSS")


def peak_bytes() -> int:
    """The largest since `forget_peak`."""
    import torch

    return torch.cuda.max_memory_allocated() if torch.cuda.is_initialized() else _status_bytes("VmHWM")


def forget_peak() -> None:
    """Start `peak_bytes` anew at the memory this process has now."""
    import torch

    if torch.cuda.is_initialized():
        torch.cuda.reset_peak_memory_stats()
    else:
        Path("/proc/self/clear_refs").write_text("5")


def _status_bytes(field: str) -> int:
    for line in Path("/proc/self/status").read_text().splitlines():
        if line.startswith(f"{field}:"):
            return int(line.split()[1]) * 1024
    raise KeyError(field)


def median_ratio(numerators: Sequence[float], denominators: Sequence[float]) -> float:
    """Median over turns of one side over the other, turn by turn."""
    return statistics.median(n / d for n, d in zip(numerators, denominators, strict=True))


def say(text: str) -> None:
    """Progress, on standard error."""
    print(text, file=sys.stderr, flush=True)


def table(columns: dict[str, str], rows: Sequence[dict[str, Any]]) -> str:
    """A markdown table.

    Args:
        columns: heading to format of the row's value, such as `"{time_s:.3f}"`.
        rows: what the formats refer to.
    """
    lines = ["| " + " | ".join(columns) + " |", "|" + "---|" * len(columns)]
    lines += ["| " + " | ".join(text.format(**row) for text in columns.values()) + " |" for row in rows]
    return "\n".join(lines)


def command_line(name: str, about: str | None, columns: str = "") -> argparse.ArgumentParser:
    """The parser of one program, with `--json`.

    Args:
        name: of its module.
        about: its docstring.
        columns: what the columns of its table say, a line each.
    """
    parser = argparse.ArgumentParser(
        prog=f"python -m benchmarks.{name}",
        description=about,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        epilog=columns and f"what the columns say:\n{columns}",
    )
    parser.add_argument("--json", action="store_true", help="one JSON object instead of tables")
    return parser


def read_rows(path: Path) -> list[dict[str, Any]]:
    """Results as `write_rows` left them; all values are text."""
    with path.open(newline="") as file:
        return list(csv.DictReader(file))


def write_rows(path: Path, rows: Sequence[Mapping[str, Any]]) -> None:
    """Results as a CSV file."""
    with path.open("w", newline="") as file:
        writer = csv.DictWriter(file, list(rows[0]), lineterminator="\n")
        writer.writeheader()
        writer.writerows(rows)


def answer(name: str, found: dict[str, Any], text: str, *, as_json: bool) -> None:
    """Print what a program has found, for programs or for people."""
    print(json.dumps({"benchmark": name} | found) if as_json else text)
