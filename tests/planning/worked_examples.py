"""Computes the worked examples of the cost model page, formatted as on the page."""

from __future__ import annotations

import itertools
import re
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path as File
from typing import Any

from moe_fragment.planning import Job, Prediction, predict, simulate
from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.catalogue import models
from moe_fragment.planning.cost_model.all_reduce import hierarchical_time, ring_time, sync_time
from moe_fragment.planning.cost_model.availability import elastic_goodput, restart_goodput
from moe_fragment.planning.cost_model.compute import layer_times
from moe_fragment.planning.cost_model.contention import fair_shares, jitter_at_barrier
from moe_fragment.planning.cost_model.local_collectives import local_collectives
from moe_fragment.planning.cost_model.memory import Memory, memory
from moe_fragment.planning.cost_model.network import gloo_send_time, lossy_rate, nccl_send_time, stream_rate
from moe_fragment.planning.cost_model.network_efficiency import across_rate, node_rate, site_rate
from moe_fragment.planning.cost_model.overlap import (
    WIRE_BITS_PER_BIT,
    OverlapCase,
    outer_utilisation,
    utilisation,
)
from moe_fragment.planning.cost_model.parameters import (
    attention_flops_per_token,
    count,
    training_flops_per_token,
)
from moe_fragment.planning.cost_model.throughput import (
    YEAR_S,
    bubble_fraction,
    flops_per_gpu,
    goodput,
    gpu_hours,
    rent_usd,
    tokens_per_s,
)
from moe_fragment.planning.cost_model.wire_bytes import wire_bytes
from moe_fragment.planning.fleet import Fleet, Path, Site
from moe_fragment.planning.search.loss_penalty import EVERY_EXPONENT, FITTED_EVERY, Penalty, replicas_penalty
from moe_fragment.planning.search.result import make_row

GBPS = 1e9 / 8
MIXTRAL = models()["Mixtral-8x7B"].shape
JOB = Job(model=MIXTRAL, sequence_length=4096, batch=512)
SITE = Site(
    name="here",
    ranks=32,
    accelerator="gpu",
    flops=4e14,
    flops_source="given",
    memory_bytes_per_s=3.35e12,
    node_bytes_per_s=4.5e11,
    local_bytes_per_s=5e10,
)
"""The cluster of the compute, memory and local collectives examples."""
CANDIDATE = Candidate(
    strategy="streaming_diloco",
    batches=(256, 256),
    pinned=(4, 4),
    every=50,
    fragments=8,
    zero=3,
    micro_batches=8,
)


def percent(share: float, digits: int = 0) -> str:
    return f"{100 * share:.{digits}f}%"


def parameters() -> list[str]:
    result = count(MIXTRAL)
    return [
        f"{number:,}"
        for number in (result.one_expert, result.experts, result.trunk, result.total, result.active)
    ]


def flops() -> list[str]:
    attention, whole = attention_flops_per_token(MIXTRAL, 4096), training_flops_per_token(MIXTRAL, 4096)
    return [
        f"{count(MIXTRAL).matmul:,} = {(whole - attention) / 1e9:.1f} GFLOPs",
        f"{attention / 1e9:.1f} of attention",
        f"{whole / 1e9:.1f} GFLOPs",
    ]


def _memory() -> Memory:
    return memory(JOB, SITE, CANDIDATE, experts_held=4, cluster=0, rails=8)


def _compute_s() -> tuple[list[str], float]:
    """Return the formatted component times and the seconds per micro-batch."""
    result = layer_times(JOB, SITE, tokens=4096, updated_parameters=_memory().updated_parameters)
    row_s, micro_batch_s = (
        result.expert_row.forward_s,
        result.stage_s(dense=0, sparse=32, rows=8192, ends=True),
    )
    parts = [
        f"trunk {result.trunk.forward_s * 1e3:.2f} ms",
        f"{row_s * 1e6:.2f} us = {8192 * row_s * 1e3:.1f} ms",
        f"head {result.ends.forward_s * 1e3:.1f} ms",
        f"optimizer {result.optimizer_s * 1e3:.0f} ms",
    ]
    return parts, micro_batch_s


def compute() -> list[str]:
    (*parts, optimizer), micro_batch_s = _compute_s()
    return [*parts, f"{micro_batch_s:.2f} s", f"{8 * micro_batch_s:.1f} s", optimizer]


def memory_of_a_rank() -> list[str]:
    result = _memory()
    return [
        f"states {result.states / 1e9:.1f} GB",
        f"activations {result.activations / 1e9:.1f}",
        f"logits {result.logits / 1e9:.1f}",
        f"exchange buffers {result.exchange_buffers / 1e9:.1f}",
        f"workspace {result.workspace / 1e9:.1f}",
        f"{result.total / 1e9:.1f} GB",
        f"{result.outer_state / 1e9:.1f} GB of outer state",
        f"{(result.sync_buffers + result.staging) / 1e9:.1f} GB of buffers",
        f"{result.start / 1e9:.1f} GB at the start",
    ]


def collectives() -> list[str]:
    result, compute_s = (
        local_collectives(JOB, SITE, CANDIDATE, experts_held=4, cluster=0),
        8 * _compute_s()[1],
    )
    seconds = result.reduce_s, result.gather_s, compute_s, result.exposed_s(compute_s)
    return [f"{number:.1f} s" for number in seconds]


def tcp_path() -> list[str]:
    rates = [stream_rate(0.1031, streams, 6.9 * GBPS) / GBPS for streams in (1, 80)]
    sends = [send(64 * 2**20, GBPS, 0.01) for send in (nccl_send_time, gloo_send_time)]
    return [*(f"{rate:.2f} Gbit/s" for rate in rates), *(f"{send * 1e3:.0f} ms" for send in sends)]


def packet_loss() -> list[str]:
    rate = lossy_rate(1e-4, 0.1)
    return [f"{rate / 1e6:.2f} MB/s", f"{rate * 8 / 1e6:.1f} Mbit/s"]


def all_reduce() -> list[str]:
    rings = [ring_time(backend, 128 * 2**20, 4, GBPS, 0.01) for backend in ("nccl", "gloo")]
    hierarchy = hierarchical_time(4 * 2**30, 4, 8, 900e9, 50e9)
    return [*(f"{ring:.3f} s" for ring in rings), f"{hierarchy * 1e3:.1f} ms"]


def data_parallel_sync() -> list[str]:
    methods = ("allreduce", "sharded_ps", "central_ps")
    return [f"{sync_time(method, 256e6, 4, GBPS, 0.01):.2f} s" for method in methods]


def shares() -> list[str]:
    links = {(0, 1): 1.0, (0, 2): 10.0, (0, 3): 10.0}
    slow, one, other = fair_shares(list(links), links, {0: 8.0})
    assert one == other
    return [f"{slow:g} GB/s", f"{one:g} GB/s"]


def jitter() -> list[str]:
    return [f"{jitter_at_barrier(20, (3 - 1) * 4):.1f} ms"]


def tiers() -> list[str]:
    rates = [
        node_rate(400),
        site_rate(400, "distance_aware"),
        site_rate(400, "ethernet"),
        across_rate(400, "distance_aware"),
        across_rate(400, "ethernet"),
    ]
    return [f"{rate:.0f}" for rate in rates]


def overlap() -> list[str]:
    def busy(**config: Any) -> str:
        """Return the utilisation for one layer with 1 s of compute and 3 s of reduction."""
        plan = OverlapCase(layers=1, parameters=3, step_s=1, bits=1 / WIRE_BITS_PER_BIT, **config)
        return percent(utilisation(plan, 1))

    return [
        busy(strategy="dp", sync_every=1),
        busy(strategy="diloco", sync_every=4),
        busy(strategy="streaming_overlap", sync_every=4),
        busy(strategy="streaming_overlap", sync_every=1),
        percent(outer_utilisation(38 * 60, 103), 1),
    ]


def wire() -> list[str]:
    sparse = wire_bytes(72.7e9, "topk 64 of 4096, 2-bit values, 12-bit indices")
    return [f"{sparse / 1e9:.2f} GB", f"{wire_bytes(72.7e9, 'fp32') / 1e9:.0f} GB"]


def bubble() -> list[str]:
    return [percent(bubble_fraction(4, 8)), percent(bubble_fraction(4, 8, 2))]


def loss_penalty() -> list[str]:
    every = (100 / FITTED_EVERY) ** EVERY_EXPONENT
    eight, two = (replicas_penalty(1e9, replicas) for replicas in (8, 2))
    both = [Penalty(relative=result * every - 1, unknown=(), source="") for result in (eight, two)]
    return [
        f"{eight:.4f}",
        f"{every:.4f}",
        f"{percent(both[0].relative, 1)} higher",
        f"{both[0].tokens_factor:.2f} tokens",
        f"{two:.4f}",
        percent(both[1].relative, 1),
        f"{both[1].tokens_factor:.2f} tokens",
    ]


def goodput_of_chips() -> list[str]:
    return [f"{goodput(1.2e6, YEAR_S, clusters):.2f}" for clusters in (2, 8)]


def _interrupted(clusters: int) -> Fleet:
    """Return clusters of 8 ranks that each fail once in 50 hours."""
    one = replace(SITE, ranks=8, interruptions_per_hour=1 / 50, recovery_s=300, usd_per_hour=2.5)
    return Fleet(
        sites=(one,) * clusters,
        paths=dict.fromkeys(
            itertools.permutations(range(clusters), 2), Path(bytes_per_s=1e9, one_way_s=0, usd_per_gb=0.02)
        ),
    )


def availability() -> list[str]:
    candidate = Candidate(strategy="diloco", every=50, batches=(1, 1, 1), pinned=(3, 3, 2))
    fleet = _interrupted(3)
    both = elastic_goodput(fleet, candidate, 10, JOB), restart_goodput(fleet, 10, checkpoint_every=50)
    return [percent(share, 2) for share in both]


def price() -> list[str]:
    seen = Prediction(step_s=10, wan_bytes={(0, 1): 10e9}, compute_utilisation=1, mfu=1, terms={}, memory=())
    result = make_row(JOB, _interrupted(2), CANDIDATE, seen)
    assert result.usd_per_hour is not None
    assert result.usd_per_billion_tokens is not None
    return [
        percent(result.goodput, 2),
        f"{360 * result.goodput:.1f} steps an hour",
        f"{result.usd_per_hour:.2f} USD per hour",
        f"{round(result.tokens_per_s, -3):,.0f} tokens per second",
        f"{result.usd_per_billion_tokens:.0f} USD per billion tokens",
    ]


def throughput() -> list[str]:
    each, tokens = (
        training_flops_per_token(models()["Qwen3-235B-A22B"].shape, 4096),
        tokens_per_s(2048, 4096, 19.7),
    )
    return [
        f"{round(tokens, -3):,.0f} tokens",
        f"{each / 1e9:.1f} GFLOPs",
        f"{flops_per_gpu(each, tokens, 256) / 1e12:.0f} TFLOP/s",
    ]


def cost() -> list[str]:
    hours = gpu_hours(1e12, training_flops_per_token(MIXTRAL, 4096), 4e14)
    return [f"{round(hours, -2):,.0f} hours", f"{round(rent_usd(hours, 2), -3):,.0f} USD"]


def simulator() -> list[str]:
    """Run the simulator page's example with token dispatch."""
    page = File(__file__).parents[2] / "docs" / "concepts" / "planner" / "simulator.md"
    example: dict[str, Any] = {}
    exec(re.findall(r"^```python\n(.*?)^```$", page.read_text(), re.MULTILINE | re.DOTALL)[0], example)
    job, fleet, candidate = example["job"], example["fleet"], example["candidate"]
    dispatch = replace(candidate, exchange="tokens")
    result = predict(job, fleet, dispatch)
    return [
        f"wait {result.terms['exchange']:.0f} s",
        f"{result.terms['sync']:.2f} s per step",
        f"commit votes take {result.terms['meeting']:.2f} s",
        f"local collectives {result.terms['local']:.2f} s",
        f"{result.step_s:.0f} s per step",
        f"{percent(result.compute_utilisation, 1)} of it compute",
        f"{predict(job, fleet, candidate).step_s:.1f} s",
        f"{simulate(job, fleet, dispatch, rounds=100).goodput:.2f}",
    ]


NUMBERS: Mapping[str, Callable[[], list[str]]] = {
    "parameters": parameters,
    "flops": flops,
    "compute": compute,
    "memory": memory_of_a_rank,
    "local-collectives": collectives,
    "tcp-path": tcp_path,
    "packet-loss": packet_loss,
    "all-reduce": all_reduce,
    "data-parallel-sync": data_parallel_sync,
    "fair-shares": shares,
    "jitter": jitter,
    "network-efficiency": tiers,
    "overlap": overlap,
    "wire-bytes": wire,
    "bubble": bubble,
    "penalty": loss_penalty,
    "goodput": goodput_of_chips,
    "availability": availability,
    "price": price,
    "throughput": throughput,
    "cost": cost,
    "simulator": simulator,
}
"""Maps each example's title to a function that returns its numbers in order."""
