"""All-reduces of gloo between namespaces, against the planner's terms for them.

Each node is a network namespace with one way out: the kernel's token bucket holds its rate (`tc qdisc tbf`), a relay
delays its packets (needs root). Over it goes torch.distributed's own all-reduce between nodes of one rank each, and the
hierarchical one between nodes of two: reduce-scatter inside every node, an all-reduce across between the ranks of the
same place, all-gather inside.

The planner is given the links as they are set, and how fast ranks of a node reach each other (measured where links are
no obstacle). All ranks and the relay share this machine's cores: where these take a large part of what was measured, a
row says less about the links.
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
"""Part of the measured time that cores may take where links are called the limit."""


@dataclass(frozen=True)
class Links:
    """The links of a fleet of equal nodes."""

    nodes: int
    ranks: int
    """Ranks in each node."""
    mbit_per_s: float
    """Rate out of each node."""
    one_way_ms: float
    sizes_mib: tuple[float, ...] = (4, 16)


def unlimited(nodes: int, ranks: int) -> Links:
    """Neither limited nor delayed."""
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


# -- measuring -------------------------------------------------------------------------------------------------------


def host(rank: Rank) -> int:
    """The first rank opens a store for all; returns its port."""
    from torch import distributed as dist

    if rank.place:
        return 0
    rank.keep["store"] = dist.TCPStore(rank.wiring.address(0), 0, is_master=True, wait_for_workers=False)
    return int(rank.keep["store"].port)


def join(rank: Rank, port: int) -> None:
    """Ranks of the same place in their nodes form a group."""
    from torch import distributed as dist

    store = dist.TCPStore(rank.wiring.address(0), port, is_master=False, wait_for_workers=False)
    rank.keep["across"] = dist.ProcessGroupGloo(
        dist.PrefixStore(f"place {rank.local_rank}", store), rank.cluster, len(rank.wiring.sizes), PATIENCE
    )


def all_reduce(rank: Rank, size_bytes: int) -> tuple[float, float]:
    """Median seconds of an all-reduce over all ranks, and of its phases inside the node; a first one does not count."""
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
            raise RuntimeError("the sum is wrong")
        took.append(times[3] - times[0])
        inside.append(times[3] - times[2] + times[1] - times[0])
    return statistics.median(took[1:]), statistics.median(inside[1:])


def measure(links: Links) -> dict[float, dict[str, float]]:
    """Seconds of the slowest rank by MiB, those inside its node, and the share of the cores that other jobs took."""
    hop = Hop(links.mbit_per_s * 1e6 / 8, links.one_way_ms / 1e3)
    hops = dict.fromkeys(itertools.permutations(range(links.nodes), 2), hop)
    found = {}
    with (
        network(links.nodes, hops, buckets=True) as joined,
        fleet.start(Wiring(sizes=(links.ranks,) * links.nodes, network=joined)) as (group,),
    ):
        group.run(join, group.run(host)[0])
        for size in links.sizes_mib:
            timed = during(group.run, all_reduce, int(size * MIB))
            took, inside = max(timed.answers)
            found[size] = {"measured_s": took, "inside_s": inside, "others": timed.others}
            say(f"collectives: {links}, {size} MiB: {took:.4f} s, others {timed.others:.0%}")
    return found


def measure_all(settings: Sequence[Links]) -> list[dict[str, Any]]:
    """A row per setting and size, without predictions."""
    machine: dict[tuple[int, int], dict[float, dict[str, float]]] = {}
    rows = []
    for links in settings:
        fleet_of = links.nodes, links.ranks
        if fleet_of not in machine:
            machine[fleet_of] = measure(unlimited(*fleet_of))
        for size, found in measure(links).items():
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
                    "measured_s": found["measured_s"],
                    "others": found["others"],
                }
            )
    return rows


# -- predicting ------------------------------------------------------------------------------------------------------


def predict(row: Mapping[str, Any]) -> dict[str, float]:
    """What the planner says to a measured row, and how far off it is."""
    from moe_fragment.planning.cost_model.all_reduce import hierarchical_time, ring_bytes, ring_time
    from moe_fragment.planning.cost_model.network import WIRE_OVERHEAD

    nodes, ranks = int(row["nodes"]), int(row["ranks"])
    size, rate = float(row["mib"]) * MIB, float(row["mbit_per_s"]) * 1e6 / 8
    one_way_s = float(row["one_way_ms"]) / 1e3
    if ranks == 1:
        found = ring_time("gloo", size, nodes, rate, one_way_s)
    else:
        inside = ring_bytes(size, ranks) / float(row["inside_s"])
        found = hierarchical_time(
            size, nodes, ranks, inside, rate / WIRE_OVERHEAD / ranks, backend="gloo", one_way_s=one_way_s
        )
    return {"predicted_s": found, "error": found / float(row["measured_s"]) - 1}


def by_links(row: Mapping[str, Any]) -> bool:
    """Whether links rather than the cores set the pace."""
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
    """The table for people, with medians and the worst below."""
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
                f"\n* {what}, {len(errors)} rows that links limit: median "
                f"{statistics.median(map(abs, errors)):.1%}, worst {max(errors, key=abs):+.1%}"
            )
    return text


def main() -> None:
    """Command line."""
    parser = fleet.command_line(
        "collectives",
        __doc__,
        f"""  Mbit/s        out of each node
  cores         what the same takes where links neither limit nor delay; * if over {MOST_CORES:.0%} of what was measured
  error         predicted over measured, less one""",
    )
    parser.add_argument("--again", action="store_true", help="predict the measured rows of --csv anew")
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
