"""Compares the predicted and the measured wait per sync, for the modes that `init` chooses on slow links.

Links are delayed by a relay between network namespaces (needs root), or lead through a local SeaweedFS bucket with
added latency. A step mostly sleeps, as it would wait for a GPU. The wait is the time that a sync interval takes beyond
that of clusters which only wait for each other on loopback. The machine should be idle.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import cache
from typing import Any

from benchmarks import fleet
from benchmarks.planning import predicted_runs
from benchmarks.planning.delayed_bucket import delayed_bucket, measure_service_s
from benchmarks.planning.predicted import fast_links, links_of
from benchmarks.planning.predicted_settings import (
    Compute,
    Messages,
    Setting,
    Workload,
    fleet_of,
    mostly_asleep,
)
from moe_fragment import planning
from moe_fragment.planning.cost_model.bucket import through_bucket
from moe_fragment.planning.fleet import Fleet

GRADIENTS = {"codec": "int4", "error_feedback": 1.0, "requantize": True}
OVERLAPPED = {"strategy": "overlapped_local_sgd", "codec": "int4", "error_feedback": 1.0}
RARE_SIGNS = {"strategy": "local_sgd", "every": 10, "codec": "sign", "error_feedback": 1.0}
CASES = {
    "relay": (
        ("int4 gradients", GRADIENTS, "20 Mbit/s"),
        ("overlapped", OVERLAPPED, "100 Mbit/s"),
        ("overlapped", OVERLAPPED, "2 Mbit/s"),
        ("signs every 10 steps", RARE_SIGNS, "20 Mbit/s"),
    ),
    "bucket": (
        ("overlapped", OVERLAPPED, "100 Mbit/s"),
        ("overlapped", OVERLAPPED, "2 Mbit/s"),
        ("signs every 10 steps", RARE_SIGNS, "20 Mbit/s"),
    ),
}
ROUND_TRIP = "100 ms"
COLUMNS = {
    "Links": "{links}",
    "Clusters": "{clusters}",
    "Sync": "{sync}",
    "Bandwidth": "{bandwidth}",
    "Measured, ms": "{measured_ms:.0f}",
    "Predicted, ms": "{predicted_ms:.0f}",
    "Error": "{error:+.0%}",
}


def workload(clusters: int) -> Workload:
    """Return a workload that mostly sleeps, with sequences so short that they take little compute."""
    return replace(mostly_asleep(clusters), model="short")


def settings(links: str, clusters: int) -> list[Setting]:
    """Return the settings to measure on one kind of link."""
    return [
        Setting(
            name=name,
            workload=workload(clusters),
            bandwidth=bandwidth,
            rtt=ROUND_TRIP,
            sync=sync,
            exchange="local",
        )
        for name, sync, bandwidth in CASES[links]
    ]


@cache
def compute_of(clusters: int, every: int) -> Compute:
    """Measure the step time without transfers."""
    return predicted_runs.measure_lockstep(workload(clusters), every)


def compare(links: str, setting: Setting, planned: Fleet, step_s: float) -> dict[str, Any]:
    """Return a setting's row. Clusters that outnumber this machine's cores are planned with slower hosts."""
    clusters = setting.workload.clusters
    compute = compute_of(clusters, setting.every)
    host_speed = min(1.0, len(os.sched_getaffinity(0)) / clusters)
    planned = replace(planned, sites=tuple(replace(site, host_speed=host_speed) for site in planned.sites))
    prediction = planning.predict(setting.workload.job(), planned, setting.candidate())
    measured_s = setting.every * (step_s - max(compute.step_s))
    predicted_s = setting.every * (prediction.step_s - max(compute.step_s))
    row = {
        "links": links,
        "clusters": clusters,
        "sync": setting.name,
        "bandwidth": setting.bandwidth,
        "measured_ms": 1e3 * measured_s,
        "predicted_ms": 1e3 * predicted_s,
        "error": predicted_s / measured_s - 1,
    }
    fleet.say(f"sync_wait: {row}")
    return row


def measure_relayed(chosen: Sequence[Setting]) -> Iterator[dict[str, Any]]:
    """Yield the rows of settings with the same workload, on direct links."""
    sizes = chosen[0].workload.sizes
    with fast_links(len(sizes), "relay") as network:
        messages, _ = predicted_runs.measure_messages(sizes, network)
    for setting in chosen:
        compute = compute_of(len(sizes), setting.every)
        with links_of(setting, "relay") as network:
            measured = predicted_runs.measure(setting, network)
        yield compare("relay", setting, fleet_of(setting, compute, messages), measured["step_s"])


def measure_stored(chosen: Sequence[Setting]) -> Iterator[dict[str, Any]]:
    """Yield the rows of settings with the same workload, through a bucket that is halfway between the clusters."""
    clusters = chosen[0].workload.clusters
    with delayed_bucket() as proxy:
        service_s = measure_service_s(proxy)
        for setting in chosen:
            compute = compute_of(clusters, setting.every)
            direct = fleet_of(setting, compute, Messages(message_s=0.0, bytes_per_s=float("inf")))
            proxy.delay_s = direct.paths[0, 1].one_way_s
            proxy.bytes_per_s = direct.paths[0, 1].bytes_per_s
            measured = predicted_runs.measure(setting, store_url=proxy.url)
            yield compare("bucket", setting, through_bucket(direct, service_s), measured["step_s"])


def main() -> None:
    parser = fleet.command_line("sync_wait", __doc__)
    parser.add_argument("--links", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--clusters", nargs="+", type=int, choices=(2, 3, 4), default=[2, 4])
    options = parser.parse_args()
    measure = {"relay": measure_relayed, "bucket": measure_stored}
    rows = []
    for clusters in options.clusters:
        for links in options.links:
            rows += measure[links](settings(links, clusters))
    fleet.answer("sync_wait", {"rows": rows}, fleet.table(COLUMNS, rows), as_json=options.json)


if __name__ == "__main__":
    main()
