"""Compares measured gloo all-reduces with the planner's model. Needs root.

Each node is a network namespace whose egress is rate-limited by `tc qdisc tbf` and delayed by a relay. Nodes with one
rank run torch.distributed's ring. Nodes with two ranks run a hierarchical all-reduce.

The planner gets the configured links and the intra-node bandwidth, which is measured on unlimited links. All ranks and
the relay share this machine's cores, so CPU-bound rows say little about the links.
"""

from __future__ import annotations

import itertools
import math
import statistics
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any

from benchmarks import fleet
from benchmarks.fleet import Rank, Wiring, say
from benchmarks.planning.predicted_runs import during
from benchmarks.relay import Hop, network

DATA = fleet.ROOT / "docs" / "data" / "collectives.csv"
MIB = 2**20
ROUNDS = 5
PATIENCE = timedelta(minutes=5)
MOST_CORES = 0.3
"""A measurement counts as link-bound if CPU work takes at most this fraction of it."""


@dataclass(frozen=True)
class Links:
    """A network of identical nodes, and the tensor sizes to measure on it."""

    nodes: int
    ranks: int
    """Ranks in each node."""
    mbit_per_s: float
    """Rate out of each node."""
    one_way_ms: float
    sizes_mib: tuple[float, ...] = (4, 16)


def unlimited(nodes: int, ranks: int) -> Links:
    """Return a network without bandwidth limits or delays."""
    return Links(nodes, ranks, math.inf, 0.0, (1, 4, 16, 64))


SETTINGS = (
    Links(2, 1, 100, 50),
    Links(2, 1, 200, 5),
    Links(2, 1, 200, 20, (1, 4, 16, 64)),
    Links(2, 1, 500, 1, (16, 64)),
    Links(2, 1, 500, 20, (4, 16, 64)),
    Links(2, 1, 1000, 50, (4, 16, 64)),
    Links(4, 1, 100, 0),
    Links(4, 1, 100, 20),
    Links(4, 1, 200, 1),
    Links(4, 1, 200, 5),
    Links(4, 1, 200, 20, (1, 4, 16, 64)),
    Links(4, 1, 200, 50, (4, 16, 64)),
    Links(2, 2, 100, 0),
    Links(2, 2, 200, 5),
    Links(2, 2, 200, 20, (1, 4, 16, 64)),
    Links(2, 2, 200, 50),
    Links(2, 2, 500, 1, (16, 64)),
    Links(4, 2, 100, 1),
    Links(4, 2, 100, 20, (1, 4, 16)),
    Links(4, 2, 100, 50),
)


def host(rank: Rank) -> int:
    """Start a TCPStore on the first rank and return its port."""
    from torch import distributed as dist

    if rank.place:
        return 0
    rank.keep["store"] = dist.TCPStore(rank.wiring.address(0), 0, is_master=True, wait_for_workers=False)
    return int(rank.keep["store"].port)


def join(rank: Rank, port: int) -> None:
    """Create a process group of the ranks that have the same local rank."""
    from torch import distributed as dist

    store = dist.TCPStore(rank.wiring.address(0), port, is_master=False, wait_for_workers=False)
    rank.keep["across"] = dist.ProcessGroupGloo(
        dist.PrefixStore(f"place {rank.local_rank}", store), rank.cluster, len(rank.wiring.sizes), PATIENCE
    )


def all_reduce(rank: Rank, size_bytes: int) -> tuple[float, float]:
    """Return the median time of an all-reduce and of its intra-node phases, after one warm-up."""
    import torch
    from torch import distributed as dist

    ranks, took, inside = rank.wiring.sizes[rank.cluster], [], []
    for _ in range(ROUNDS + 1):
        vector = torch.ones(size_bytes // 4)
        pieces = list(vector.chunk(ranks))
        share = pieces[rank.local_rank] if ranks == 1 else torch.empty_like(pieces[0])
        times = [time.monotonic()]
        if ranks > 1:
            dist.reduce_scatter(share, pieces)
        times.append(time.monotonic())
        rank.keep["across"].allreduce([share]).wait()
        times.append(time.monotonic())
        if ranks > 1:
            dist.all_gather(pieces, share)
        times.append(time.monotonic())
        if not (vector == sum(rank.wiring.sizes)).all():
            raise RuntimeError("the all-reduce returned a wrong sum")
        took.append(times[3] - times[0])
        inside.append(times[3] - times[2] + times[1] - times[0])
    return statistics.median(took[1:]), statistics.median(inside[1:])


def measure(links: Links) -> dict[float, dict[str, float]]:
    """Measure each size, returning the slowest rank's total and intra-node time and the background CPU load."""
    hop = Hop(links.mbit_per_s * 1e6 / 8, links.one_way_ms / 1e3)
    hops = dict.fromkeys(itertools.permutations(range(links.nodes), 2), hop)
    result = {}
    with (
        network(links.nodes, hops, buckets=True) as joined,
        fleet.start(Wiring(sizes=(links.ranks,) * links.nodes, network=joined)) as (group,),
    ):
        group.run(join, group.run(host)[0])
        for size in links.sizes_mib:
            timed = during(group.run, all_reduce, int(size * MIB))
            took, inside = max(timed.answers)
            result[size] = {"measured_s": took, "inside_s": inside, "others": timed.others}
            say(f"collectives: {links}, {size} MiB: {took:.4f} s, others {timed.others:.0%}")
    return result


def measure_all(settings: Sequence[Links]) -> list[dict[str, Any]]:
    """Measure every setting and size, returning one row for each."""
    machine: dict[tuple[int, int], dict[float, dict[str, float]]] = {}
    rows = []
    for links in settings:
        fleet_of = links.nodes, links.ranks
        if fleet_of not in machine:
            machine[fleet_of] = measure(unlimited(*fleet_of))
        for size, result in measure(links).items():
            free = machine[fleet_of][size]
            rows.append(
                {
                    "nodes": links.nodes,
                    "ranks": links.ranks,
                    "mib": size,
                    "mbit_per_s": links.mbit_per_s,
                    "one_way_ms": links.one_way_ms,
                    "cores_s": free["measured_s"],
                    "inside_s": free["inside_s"],
                    "measured_s": result["measured_s"],
                    "others": result["others"],
                }
            )
    return rows


def predict(row: Mapping[str, Any]) -> dict[str, float]:
    """Return the predicted time and its relative error for a measured row."""
    from moe_fragment.planning.cost_model.all_reduce import hierarchical_time, ring_bytes, ring_time
    from moe_fragment.planning.cost_model.network import WIRE_OVERHEAD

    nodes, ranks = int(row["nodes"]), int(row["ranks"])
    size, rate = float(row["mib"]) * MIB, float(row["mbit_per_s"]) * 1e6 / 8
    one_way_s = float(row["one_way_ms"]) / 1e3
    if ranks == 1:
        result = ring_time("gloo", size, nodes, rate, one_way_s)
    else:
        inside = ring_bytes(size, ranks) / float(row["inside_s"])
        result = hierarchical_time(
            size, nodes, ranks, inside, rate / WIRE_OVERHEAD / ranks, backend="gloo", one_way_s=one_way_s
        )
    return {"predicted_s": result, "error": result / float(row["measured_s"]) - 1}


def by_links(row: Mapping[str, Any]) -> bool:
    """Return whether a measurement is bound by the links rather than the CPU."""
    return float(row["cores_s"]) <= MOST_CORES * float(row["measured_s"])


COLUMNS = {
    "nodes": "{nodes}",
    "ranks each": "{ranks}",
    "MiB": "{mib:g}",
    "Mbit/s": "{mbit_per_s:g}",
    "one way, ms": "{one_way_ms:g}",
    "cores, ms": "{cores_ms:.0f}{mark}",
    "measured, ms": "{measured_ms:.0f}",
    "predicted, ms": "{predicted_ms:.0f}",
    "**error**": "**{error:+.1%}**",
}


def render(rows: Sequence[Mapping[str, Any]]) -> str:
    """Format the results as a table, followed by the median and worst errors."""
    numbers = [{key: float(value) for key, value in row.items()} for row in rows]
    text = fleet.table(
        COLUMNS,
        [
            {
                **row,
                "nodes": int(row["nodes"]),
                "ranks": int(row["ranks"]),
                "mark": "" if by_links(row) else " *",
                **{f"{name}_ms": 1e3 * row[f"{name}_s"] for name in ("cores", "measured", "predicted")},
            }
            for row in numbers
        ],
    )
    text += "\n"
    for what, hierarchical in (("ring", False), ("hierarchical", True)):
        errors = [row["error"] for row in numbers if by_links(row) and (row["ranks"] > 1) == hierarchical]
        if errors:
            text += (
                f"\n* {what}, {len(errors)} link-bound rows: median "
                f"{statistics.median(map(abs, errors)):.1%}, worst {max(errors, key=abs):+.1%}"
            )
    return text


def main() -> None:
    parser = fleet.command_line(
        "collectives",
        __doc__,
        f"""  Mbit/s        egress bandwidth per node
  cores         time on unlimited links; * if over {MOST_CORES:.0%} of the measured time
  error         predicted / measured - 1""",
    )
    parser.add_argument(
        "--again", action="store_true", help="recompute predictions for the measurements in --csv"
    )
    parser.add_argument("--csv", type=Path, default=DATA, help=f"results ({DATA.relative_to(fleet.ROOT)})")
    options = parser.parse_args()
    if options.again:
        rows = fleet.read_rows(options.csv)
    else:
        rows = measure_all(SETTINGS)
    rows = [row | predict(row) for row in rows]
    fleet.write_rows(options.csv, rows)
    fleet.answer("collectives", {"rows": rows}, render(rows), as_json=options.json)


if __name__ == "__main__":
    main()
