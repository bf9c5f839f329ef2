"""Shared benchmark utilities: persistent groups of worker processes, memory measurement and result output.

A comparison can start one group per variant. An idle group blocks on a pipe and uses no CPU, so the variants can
alternate (A B A B ...) and background load affects both equally. Every rank uses one thread.
"""

from __future__ import annotations

import argparse
import contextlib
import csv
import itertools
import json
import os
import statistics
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any
from unittest import mock

from benchmarks.relay import INTERFACE, Network, enter, inside
from benchmarks.workers import ANSWER_TIMEOUT_S, Workers

if TYPE_CHECKING:
    from moe_fragment.fabric import Fabric
    from moe_fragment.topology import Topology

ROOT = Path(__file__).parents[1]
NAMES = ("ada", "bob", "cyd", "dan")


@dataclass(frozen=True, kw_only=True)
class Wiring:
    """The cluster layout and network of a group of benchmark processes.

    Attributes:
        sizes: the number of ranks in each cluster.
        fabric: if False, all ranks form one plain torch.distributed world.
        bandwidth, rtt: emulated link properties. None leaves the links unthrottled.
        stages: the number of pipeline stages in each cluster.
        links: per-pair links in topology format, instead of `bandwidth` and `rtt`.
        network: runs each cluster in a network namespace with real packet delays instead of emulation.
        side: whether to connect a side rail for overlapped syncs.
        store_url: the address of a local S3 server, through whose bucket the clusters communicate.
        environment: further variables of the ranks and the coordinator.
    """

    sizes: tuple[int, ...]
    fabric: bool = True
    bandwidth: str | None = None
    rtt: str | None = None
    stages: int = 1
    links: tuple[dict[str, Any], ...] = ()
    network: Network | None = None
    side: bool = False
    store_url: str | None = None
    environment: Mapping[str, str] = field(default_factory=dict)

    @property
    def names(self) -> tuple[str, ...]:
        """Names of the clusters."""
        return NAMES[: len(self.sizes)]

    @property
    def emulated(self) -> bool:
        """Whether the fabric emulates slow links."""
        is_real = self.network is not None or self.store_url is not None
        return not is_real and (self.bandwidth is not None or bool(self.links))

    def address(self, cluster: int) -> str:
        """Return the address at which a cluster's ranks are reachable."""
        return self.network.addresses[cluster] if self.network is not None else "localhost"

    def topology(self) -> Topology:
        """Build the `Topology` for this layout."""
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
    """The per-process context passed to a benchmark case. `keep` holds state that persists between cases."""

    cluster: int
    local_rank: int
    wiring: Wiring
    topology: Topology | None
    fabric: Fabric | None
    keep: dict[str, Any]

    @property
    def place(self) -> int:
        """This rank's global index across all clusters."""
        return sum(self.wiring.sizes[: self.cluster]) + self.local_rank


class Group:
    """A group of worker processes that run benchmark cases. Create one with `start`."""

    def __init__(self, wiring: Wiring) -> None:
        from moe_fragment.fabric import Coordinator
        from moe_fragment.runtime.process_group import free_port

        self._workers = Workers(sum(wiring.sizes))
        # With network namespaces, the coordinator runs in the first cluster's namespace.
        with (
            inside(wiring.network.namespaces[0]) if wiring.network is not None else contextlib.nullcontext(),
            mock.patch.dict(os.environ, wiring.environment),
        ):
            self._coordinator = (
                Coordinator(len(wiring.sizes), host=wiring.address(0)) if wiring.fabric else None
            )
        address = self._coordinator.address if self._coordinator else ""
        world_port = free_port()
        ports = [free_port() if wiring.fabric else world_port for _ in wiring.sizes]
        self._workers.create(_join, wiring, ports, address)

    def ready(self) -> None:
        """Wait until every rank has joined."""
        self._workers.results()

    def run(
        self, case: Callable[..., Any], *arguments: Any, timeout_s: float = ANSWER_TIMEOUT_S
    ) -> list[Any]:
        """Run `case(rank, *arguments)` on every rank and return the results in global rank order.

        Raises:
            RuntimeError: a rank raised, exited or timed out. The message includes any traceback.
        """
        return self._workers.run(case, *arguments, timeout_s=timeout_s)

    def close(self) -> None:
        """Kill the worker processes and stop the coordinator."""
        self._workers.close()
        if self._coordinator is not None:
            self._coordinator.close()


@contextmanager
def start(*wirings: Wiring) -> Iterator[list[Group]]:
    """Start one group of workers per layout, and stop them when the `with` block exits."""
    groups = [Group(wiring) for wiring in wirings]
    try:
        for group in groups:
            group.ready()
        yield groups
    finally:
        for group in groups:
            group.close()


def _join(place: int, wiring: Wiring, ports: Sequence[int], coordinator: str) -> Rank:
    places = [(cluster, rank) for cluster, size in enumerate(wiring.sizes) for rank in range(size)]
    cluster, local_rank = places[place]
    if wiring.network is not None:
        enter(wiring.network.namespaces[cluster])
    size = local_size = wiring.sizes[cluster]
    first = 0
    if not wiring.fabric:
        size, first = sum(wiring.sizes), sum(wiring.sizes[:cluster])
        if wiring.network is None:
            local_size = size
        else:
            os.environ["GLOO_SOCKET_IFNAME"] = INTERFACE
    os.environ.update(
        RANK=str(first + local_rank),
        LOCAL_RANK=str(local_rank),
        WORLD_SIZE=str(size),
        LOCAL_SIZE=str(local_size),
        MASTER_ADDR="localhost" if wiring.fabric else wiring.address(0),
        MASTER_PORT=str(ports[cluster]),
    )
    import torch

    torch.set_num_threads(1)
    from moe_fragment.runtime.process_group import init_cluster

    init_cluster("gloo")
    if not wiring.fabric:
        return Rank(cluster, local_rank, wiring, None, None, {})
    from moe_fragment.fabric import FabricConfig, connect

    os.environ.update(wiring.environment)
    topology = wiring.topology()
    config = FabricConfig(emulate=wiring.emulated)
    if wiring.store_url is not None:
        from tests.s3 import BUCKET, client_environment

        os.environ.update(client_environment(wiring.store_url))
        # The coordinator's port is unique to this group.
        coordinator = f"s3://{BUCKET}/group-{coordinator.rpartition(':')[2]}"
        config = FabricConfig(object_store=coordinator)
    fabric = connect(
        topology,
        config,
        cluster=wiring.names[cluster],
        coordinator=coordinator,
        facts={"sizes": list(wiring.sizes)},
        side=wiring.side,
        stages=wiring.stages,
    )
    return Rank(cluster, local_rank, wiring, topology, fabric, {})


def held_bytes() -> int:
    """Return this process's resident set size."""
    return _status_bytes("VmRSS")


def peak_bytes() -> int:
    """Return this process's peak resident set size since the last `forget_peak`."""
    return _status_bytes("VmHWM")


def forget_peak() -> None:
    """Reset the peak memory statistic to the current usage."""
    Path("/proc/self/clear_refs").write_text("5")


def _status_bytes(field: str) -> int:
    for line in Path("/proc/self/status").read_text().splitlines():
        if line.startswith(f"{field}:"):
            return int(line.split()[1]) * 1024
    raise KeyError(field)


def median_ratio(numerators: Sequence[float], denominators: Sequence[float]) -> float:
    """Return the median ratio of paired measurements."""
    return statistics.median(n / d for n, d in zip(numerators, denominators, strict=True))


def say(text: str) -> None:
    """Print a progress message to standard error."""
    print(text, file=sys.stderr, flush=True)


def table(columns: dict[str, str], rows: Sequence[dict[str, Any]]) -> str:
    """Format `rows` as a Markdown table. `columns` maps each heading to a format such as `"{time_s:.3f}"`."""
    lines = ["| " + " | ".join(columns) + " |", "|" + "---|" * len(columns)]
    lines += ["| " + " | ".join(text.format(**row) for text in columns.values()) + " |" for row in rows]
    return "\n".join(lines)


def command_line(name: str, about: str | None, columns: str = "") -> argparse.ArgumentParser:
    """Create a benchmark's argument parser, with a `--json` flag and a legend of the table's `columns`.

    The usage line shows the module that was run with `python -m`, or `name` if the benchmark is called from code.
    """
    module = getattr(sys.modules["__main__"].__spec__, "name", "")
    parser = argparse.ArgumentParser(
        prog=f"python -m {module}" if module.startswith("benchmarks.") else name,
        description=about,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        epilog=columns and f"columns:\n{columns}",
    )
    parser.add_argument("--json", action="store_true", help="print one JSON object instead of tables")
    return parser


def read_rows(path: Path) -> list[dict[str, Any]]:
    """Read result rows from a CSV file. All values are strings."""
    with path.open(newline="") as file:
        return list(csv.DictReader(file))


def write_rows(path: Path, rows: Sequence[Mapping[str, Any]]) -> None:
    """Write result rows to a CSV file."""
    with path.open("w", newline="") as file:
        writer = csv.DictWriter(file, list(rows[0]), lineterminator="\n")
        writer.writeheader()
        writer.writerows(rows)


def answer(name: str, results: dict[str, Any], text: str, *, as_json: bool) -> None:
    """Print a benchmark's `results` as JSON if `as_json`, and otherwise print `text`."""
    print(json.dumps({"benchmark": name} | results) if as_json else text)
