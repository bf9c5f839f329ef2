"""Measure the planner's inputs: matmul throughput, step time, and bandwidth within and between clusters.

`moe-fragment profile` starts the fleet as for training, and each cluster writes its results to `profile.json`. Links
are measured while otherwise idle, one direction at a time and over all rails at once.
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
from moe_fragment.launch.startup_phases import PHASES, announce_phase
from moe_fragment.run_directory import write_profile
from moe_fragment.settings.activation_checkpointing import recomputed_fraction
from moe_fragment.settings.deepspeed import is_bf16
from moe_fragment.settings.recipe import Recipe

WARMUP_STEPS, STEPS = 2, 5
"""Numbers of warm-up steps and of measured steps."""
_SIZES = (1 << 20, 1 << 24)
"""Message sizes, in bytes, at which cross-cluster bandwidth is measured."""
_PINGS = 7
_MATRIX = {"cpu": 1024}
_LARGE_MATRIX = 8192
"""Side length of a square matrix that saturates an accelerator."""
_REDUCED = 1 << 24
"""Number of elements in the all-reduce that measures bandwidth inside a cluster."""
_REPEATS = 3


def profile(recipe: Recipe, fleet: FleetManager, step: Callable[[], float]) -> None:
    """Measure compute and links, and write the results to the cluster's directory. All ranks must call this.

    `step` runs one training step and returns its compute time in seconds.
    """
    rank, fabric, device = fleet.rank, fleet.fabric, fleet.backend.device
    computed_s = [step() for _ in range(WARMUP_STEPS + STEPS)][WARMUP_STEPS:]
    share = recipe.batches(recipe.fleet())[rank.cluster_index]
    tokens = (
        share * recipe.data.sequence_length / rank.replicas[rank.cluster_index] / rank.tensor_parallel_size
    )
    tokens *= recipe.data.sequences_per_sample
    if recipe.objective.needs_reference:
        # The planner adds the reference pass itself. Training takes as long as three to four forward passes.
        forwards = 3 + recomputed_fraction(recipe.model.activation_checkpointing)
        tokens *= (forwards + 1) / forwards
    dtype = "bf16" if is_bf16(recipe.deepspeed_config(rank.cluster)) else "fp32"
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
    if rank.is_first:
        write_profile(fleet.directory, results)


def _matmul(device: torch.device, dtype: torch.dtype) -> float:
    """Measure this rank's matmul FLOP/s while the other ranks of its cluster do the same."""
    side = _MATRIX.get(device.type, _LARGE_MATRIX)
    matrix = torch.randn(side, side, device=device, dtype=dtype)
    best_s = min(_timed(lambda: matrix @ matrix, device) for _ in range(_REPEATS + 1))
    return 2 * side**3 / best_s


def _reduce(fabric: Fabric, device: torch.device) -> float:
    """Measure the all-reduce bus bandwidth inside the cluster, in bytes per second and rank."""
    vector, ranks = torch.ones(_REDUCED, device=device), fabric.local_ranks
    best_s = min(_timed(lambda: dist.all_reduce(vector.zero_()), device) for _ in range(_REPEATS))
    return 2 * (ranks - 1) / ranks * vector.numel() * vector.element_size() / best_s


def _timed(operation: Any, device: torch.device) -> float:
    started = time.monotonic()
    operation()
    if device.type != "cpu":
        torch.accelerator.synchronize(device)
    return time.monotonic() - started


def _links(fabric: Fabric) -> dict[str, dict[str, Any]]:
    """Measure the round-trip time and bandwidth of this cluster's outgoing links, keyed by destination."""
    links: dict[str, dict[str, Any]] = {}
    with fabric.commit_scope(0) as scope:
        for source, target in itertools.permutations(scope.present, 2):
            timings: list[float] = []
            if fabric.is_gateway:
                done, seconds = fabric.collective(_measure_link, source, target).wait()
                timings = seconds if done and seconds else []
            if source != fabric.cluster:
                fabric.cluster_gather(None)
                continue
            rails = [times for times in fabric.cluster_gather(timings) if times]
            links[fabric.names[target]] = {
                "rtt_s": min(rtt_s for rtt_s, *_ in rails),
                "rates": [
                    {
                        "bytes": size,
                        "streams": sum(int(times[1 + len(_SIZES) + index]) for times in rails),
                        "bytes_per_s": sum(size / times[1 + index] for times in rails),
                    }
                    for index, size in enumerate(_SIZES)
                ],
            }
        # Once one cluster has exited, the launcher kills those that have not reported the end of their startup.
        announce_phase(PHASES[-1])
        scope.vote()
    return links


def _measure_link(rail: Rail, cluster: int, clusters: int, source: int, target: int) -> list[float]:
    """Measure the link from cluster `source` to cluster `target` by timing test messages.

    `cluster` is the caller's cluster index, and `clusters` is the number of clusters. One test message is sent for each
    size in `_SIZES`.

    Returns:
        On `source`, a list that starts with the round-trip time in seconds. Next come the messages' transfer times in
        seconds, and then the number of parallel connections that each message used. Other clusters get an empty list.
    """
    empty = torch.empty(0, dtype=torch.uint8)
    times = []
    for size in (*[0] * _PINGS, *_SIZES):
        body = torch.zeros(size, dtype=torch.uint8)
        started = time.monotonic()
        for sender, receiver, payload in ((source, target, body), (target, source, empty)):
            rail.exchange(
                "trunk",
                [payload if peer == receiver and cluster == sender else empty for peer in range(clusters)],
                "control",
                to=[receiver] if cluster == sender else [],
                source=[sender] if cluster == receiver else [],
            )
        times.append(time.monotonic() - started)
    rtt_s = min(times[:_PINGS])
    if cluster != source:
        return []
    streams = [rail.links[target].connections(size) for size in _SIZES]
    return [rtt_s, *(max(took_s - rtt_s, 1e-9) for took_s in times[_PINGS:]), *streams]
