"""Times the search and the simulator for a 671B model on eight clusters of 128 accelerators.

One fleet is homogeneous. The other is heterogeneous, so no results can be shared between clusters. The fast engine is
also compared with the reference engine on one plan of each kind.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from benchmarks import fleet

CLUSTERS, RANKS = 8, 128
DEVICES = ("h100", "h200", "b200", "a100-sxm-80", "h100-pcie", "h800", "mi300x", "mi325x")
ROUNDS = 1000
STEPS = 12
"""Steps that are simulated with and without skipping what repeats."""


def topology(*, equal: bool) -> Any:
    """Return a fully connected topology of eight clusters."""
    from moe_fragment.topology import Topology

    clusters = [
        {
            "name": f"site-{index}",
            "processes": RANKS,
            "ranks_per_node": 8,
            "accelerator": "h100" if equal else device,
            "bandwidth": "400 Gbit/s",
            "latency": {"rtt": "12 us"},
            "usd_per_hour": 2.5 if equal else 1.5 + 0.3 * index,
            "interruptions_per_hour": 0.05 if equal else 0.02 * (1 + index),
        }
        for index, device in zip(range(CLUSTERS), DEVICES, strict=True)
    ]
    links = [
        {
            "between": [f"site-{a}", f"site-{b}"],
            "bandwidth": "20 Gbit/s" if equal else f"{10 + 3 * a + b} Gbit/s",
            "rtt": "40 ms" if equal else f"{20 + 5 * a + 7 * b} ms",
        }
        for a, b in itertools.combinations(range(CLUSTERS), 2)
    ]
    return Topology.from_dict({"clusters": clusters, "links": links, "rails": 8})


def timed(act: Callable[[], Any]) -> tuple[float, Any]:
    """Call `act` and return its duration and result."""
    started = time.perf_counter()
    result = act()
    return time.perf_counter() - started, result


def engines(job: Any, where: Any, candidate: Any) -> tuple[float, float]:
    """Time `STEPS` simulated steps with the fast engine and with the reference engine."""
    from moe_fragment.planning.simulator.step import Simulator

    def run(*, plain: bool) -> float:
        simulator = Simulator(job, where, candidate, plain=plain)
        return timed(lambda: [simulator.step(index) for index in range(STEPS)])[0]

    return run(plain=False), run(plain=True)


def main() -> None:
    parser = fleet.command_line(
        "planning",
        __doc__,
        """  plan           the whole search, seconds
  rows           number of simulated plans
  simulate       seconds to simulate --rounds sync intervals of the best plan with failures
  lost           number of simulated failures""",
    )
    parser.add_argument(
        "--model", default="DeepSeek-V3", help="catalogue model to plan for (default: DeepSeek-V3)"
    )
    parser.add_argument("--rounds", type=int, default=ROUNDS, help=f"sync intervals to simulate ({ROUNDS})")
    options = parser.parse_args()

    from moe_fragment.planning import plan, simulate
    from moe_fragment.planning.job import Job
    from moe_fragment.planning.sites import fleet_of

    job = Job(model=options.model, sequence_length=4096, batch=4096)
    rows, compared = [], []
    for equal in (True, False):
        where, notes = fleet_of(topology(equal=equal), dtype="bf16", streams=8)
        plan_s, result = timed(lambda: plan(job, where, notes=notes))  # noqa: B023 (called at once)
        best = result.best
        simulate_s, history = timed(
            lambda: simulate(job, best.fleet, best.candidate, rounds=options.rounds)  # noqa: B023
        )
        rows.append(
            {
                "fleet": f"{CLUSTERS} {'equal' if equal else 'different'} clusters",
                "plan_s": plan_s,
                "rows": len(result.rows),
                "best": f"{best.name}, {best.placement}",
                "clusters": len(best.clusters),
                "simulate_s": simulate_s,
                "lost": history.interruptions,
            }
        )
        ways = {
            (row.candidate.strategy == "pipeline", row.candidate.exchange): row
            for row in reversed(result.rows)
            if len(row.clusters) > 1
        }
        for row in ways.values():
            few = replace(row.candidate, micro_batches=min(8, row.candidate.micro_batches))
            fast, plain = engines(job, row.fleet, few)
            compared.append(
                {
                    "fleet": rows[-1]["fleet"],
                    "way": f"{few.strategy}, {few.exchange}",
                    "skipping_ms": 1e3 * fast / STEPS,
                    "plain_ms": 1e3 * plain / STEPS,
                    "times": plain / fast,
                }
            )
    text = fleet.table(
        {
            "fleet": "{fleet}",
            "plan, s": "{plan_s:.2f}",
            "rows": "{rows}",
            "best": "{best}",
            "clusters": "{clusters}",
            "simulate, s": "{simulate_s:.2f}",
            "lost": "{lost}",
        },
        rows,
    )
    text += "\n\n" + fleet.table(
        {
            "fleet": "{fleet}",
            "way": "{way}",
            "skipping, ms a step": "{skipping_ms:.2f}",
            "every event, ms a step": "{plain_ms:.2f}",
            "**times**": "**{times:.1f}**",
        },
        compared,
    )
    fleet.answer("planning", {"plans": rows, "engines": compared}, text, as_json=options.json)


if __name__ == "__main__":
    main()
