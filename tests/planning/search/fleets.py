"""Builds fleets and jobs for the planner's tests."""

from __future__ import annotations

import itertools
import random
from dataclasses import replace
from typing import Any

from moe_fragment.planning.fleet import Fleet, Path, Site
from moe_fragment.planning.job import Job

SMALL_MODEL = {
    "hidden_size": 1024,
    "num_layers": 8,
    "num_heads": 16,
    "num_kv_heads": 4,
    "vocab_size": 32000,
    "num_experts": 16,
    "top_k": 2,
    "moe_intermediate_size": 1024,
}


def site(name: str, **changes: Any) -> Site:
    """Return a cluster of eight H100s."""
    given = {
        "ranks": 8,
        "accelerator": "H100",
        "flops": 4e14,
        "flops_source": "given",
        "memory_bytes": 80e9,
        "memory_bytes_per_s": 3e12,
        "node_bytes_per_s": 4e11,
        "local_bytes_per_s": 5e10,
        "usd_per_hour": 2.0,
    }
    return Site(name=name, **(given | changes))


def fleet(*sites: Site, **path: Any) -> Fleet:
    """Connect the sites by identical links, by default 10 Gbit/s with 20 ms one-way latency."""
    given = {"bytes_per_s": 1.25e9, "one_way_s": 0.02} | path
    pairs = itertools.permutations(range(len(sites)), 2)
    return Fleet(
        sites=sites, paths={pair: Path(**given) for pair in pairs}, rails=min(s.ranks for s in sites)
    )


def fleet_with_straggler(seed: int) -> Fleet:
    """Return five to seven random clusters in three regions, followed by one that is slower than all of them."""
    draw = random.Random(seed)
    sites = [
        site(
            f"c{index}",
            ranks=2,
            flops=draw.uniform(1e14, 1e15),
            interruptions_per_hour=draw.choice([0, 0, 0.01, 0.2]),
        )
        for index in range(draw.choice([5, 6, 7]))
    ]
    old = draw.uniform(0.05, 0.95) * min(each.flops for each in sites)
    sites.append(site("old", ranks=2, flops=old, interruptions_per_hour=draw.choice([0, 0.05, 0.5])))
    place = [draw.randrange(3) for _ in sites]
    near = [Path(bytes_per_s=rate, one_way_s=0.001) for rate in (1e10, 3e9)]
    far = [Path(bytes_per_s=rate, one_way_s=0.04) for rate in (1e9, 1e8, 1e7)]
    paths = {}
    for one, other in itertools.combinations(range(len(sites)), 2):
        paths[one, other] = paths[other, one] = draw.choice(near if place[one] == place[other] else far)
    return replace(fleet(*sites), paths=paths)


def job(**changes: Any) -> Job:
    """Return a job for a model of half a billion parameters."""
    return Job(**({"model": SMALL_MODEL, "sequence_length": 2048, "batch": 256} | changes))
