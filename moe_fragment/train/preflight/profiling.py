"""Measures what plans need to know of a fleet: how fast its ranks compute, alone and in steps of a recipe's model, and
what its networks carry, inside clusters and between them.

The fleet is started as for training, and says it in `profile.json` of each run directory; see `moe-fragment profile`.
Links are measured one way at a time, over all rails at once, while nothing else uses them.
"""

from __future__ import annotations

import datetime
import itertools
import statistics
import time
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist

from moe_fragment import FleetManager
from moe_fragment.fabric import Fabric
from moe_fragment.fabric.rails import Rail
from moe_fragment.run_directory import write_profile
from moe_fragment.settings.deepspeed import is_bf16
from moe_fragment.settings.recipe import Recipe

WARM, STEPS = 2, 5
"""Steps that are taken first, and that are measured."""
_SIZES = (1 << 20, 1 << 24)
"""Bytes of messages between clusters."""
_PINGS = 7
_MATRIX = {"cpu": 1024}
_LARGE_MATRIX = 8192
"""Side of a matrix that keeps an accelerator busy."""
_REDUCED = 1 << 24
"""Elements of a vector that is summed inside a cluster."""
_TIMES = 3


def profile(recipe: Recipe, fleet: FleetManager, step: Callable[[], float]) -> None:
    """Measure compute and links, and write the results to the cluster's directory; collective over the fleet.

    `step` runs one training step and returns its compute time in seconds.
    """
    place, fabric, device = fleet.rank, fleet.fabric, fleet.backend.device
    computed_s = [step() for _ in range(WARM + STEPS)][WARM:]
    share = recipe.batches(recipe.fleet())[place.index]
    tokens = share * recipe.data.sequence_length / place.replicas[place.index]
    dtype = "bf16" if is_bf16(recipe.deepspeed_config(place.cluster)) else "fp32"
    results = {
        "as_of": datetime.date.today().isoformat(),
        "dtype": dtype,
        "matmul_flops": fabric.cluster_sum(
            torch.tensor([_matmul(device, torch.bfloat16 if dtype == "bf16" else torch.float32)])
        ).item()
        / fabric.local_ranks,
        "step_s_per_token": statistics.median(computed_s) / tokens if tokens else None,
        "model": recipe.model.pretrained or recipe.model.architecture,
        "local_bytes_per_s": _reduce(fabric, device) if fabric.local_ranks > 1 else None,
        "links": _links(fabric),
    }
    if place.is_first:
        write_profile(fleet.directory, results)


def _matmul(device: torch.device, dtype: torch.dtype) -> float:
    """FLOP/s of one rank in large matrix products, while all others of its cluster compute too."""
    side = _MATRIX.get(device.type, _LARGE_MATRIX)
    matrix = torch.randn(side, side, device=device, dtype=dtype)
    best_s = min(_timed(lambda: matrix @ matrix, device) for _ in range(_TIMES + 1))
    return 2 * side**3 / best_s


def _reduce(fabric: Fabric, device: torch.device) -> float:
    """What each rank sends to the others of its cluster while a vector is summed, bytes per second."""
    vector, ranks = torch.ones(_REDUCED, device=device), fabric.local_ranks
    best_s = min(_timed(lambda: dist.all_reduce(vector.zero_()), device) for _ in range(_TIMES))
    return 2 * (ranks - 1) / ranks * vector.numel() * vector.element_size() / best_s


def _timed(act: Any, device: torch.device) -> float:
    started = time.monotonic()
    act()
    if device.type != "cpu":
        torch.accelerator.synchronize(device)
    return time.monotonic() - started


def _links(fabric: Fabric) -> dict[str, dict[str, Any]]:
    """What leaves this cluster, by the name of the other."""
    found: dict[str, dict[str, Any]] = {}
    with fabric.meeting(0) as meeting:
        for source, target in itertools.permutations(meeting.present, 2):
            own: list[float] = []
            if fabric.is_gateway:
                done, seconds = fabric.collective(_cross, source, target).wait()
                own = seconds if done and seconds else []
            if source != fabric.cluster:
                fabric.cluster_gather(None)
                continue
            rails = [times for times in fabric.cluster_gather(own) if times]
            found[fabric.names[target]] = {
                "rtt_s": min(rtt_s for rtt_s, *_ in rails),
                "rates": [
                    {
                        "bytes": size,
                        "streams": sum(int(times[1 + len(_SIZES) + at]) for times in rails),
                        "bytes_per_s": sum(size / times[1 + at] for times in rails),
                    }
                    for at, size in enumerate(_SIZES)
                ],
            }
        meeting.decide()
    return found


def _cross(rail: Rail, cluster: int, clusters: int, source: int, target: int) -> list[float]:
    """Round trip from one cluster to another, then the seconds of each size one way, and over how many connections it
    went; as the source knows them.
    """
    empty = torch.empty(0, dtype=torch.uint8)
    times = []
    for size in (*[0] * _PINGS, *_SIZES):
        body = torch.zeros(size, dtype=torch.uint8)
        started = time.monotonic()
        for sends, takes, what in ((source, target, body), (target, source, empty)):
            rail.exchange(
                "trunk",
                [what if peer == takes and cluster == sends else empty for peer in range(clusters)],
                "control",
                to=[takes] if cluster == sends else [],
                source=[sends] if cluster == takes else [],
            )
        times.append(time.monotonic() - started)
    rtt_s = min(times[:_PINGS])
    if cluster != source:
        return []
    streams = [rail.links[target].connections(size) for size in _SIZES]
    return [rtt_s, *(max(took_s - rtt_s, 1e-9) for took_s in times[_PINGS:]), *streams]
