"""Host CPU time and peak host memory of trunk synchronization, per parameter.

Each cluster is one process that syncs over loopback. Its weights are a flat fp32 vector, and Gaussian
noise stands in for training. A round syncs every fragment once, and the tenth round also compares checksums. Every row
starts new processes, and reports the cluster with the highest cost.

Beside the gradient all-reduce stands gloo's all-reduce of the same vector. It does not encrypt, so set
`MOE_FRAGMENT_TLS=off` to compare like with like.

The default sizes need about 8 GB of memory.
"""

from __future__ import annotations

import json
import math
import os
import shutil
import subprocess
import sys
import tempfile
import time
from importlib.util import find_spec
from typing import Any

import torch
import torch.distributed as dist

from benchmarks import fleet
from moe_fragment.fabric import OK
from moe_fragment.sync import (
    AsynchronousSync,
    CanonicalVector,
    FlatRun,
    GradientSync,
    OuterSGD,
    ParameterSync,
    Policy,
    RailVector,
    Rounds,
    SyncConfig,
)

SETTINGS: dict[str, dict[str, Any]] = {
    "allreduce": {},
    "allreduce_bf16": {"codec": "bf16"},
    "allreduce_int8": {"codec": "int8", "requantize": True},
    "diloco": {"strategy": "diloco"},
    "streaming_fp4": {"preset": "streaming_fp4", "fragments": 8},
    "local_sgd_int8": {"strategy": "local_sgd", "codec": "int8"},
    "diloco_bf16": {"strategy": "diloco", "codec": "bf16"},
    "diloco_int8": {"strategy": "diloco", "codec": "int8"},
    "diloco_int4": {"strategy": "diloco", "codec": "int4"},
    "streaming_int4_stochastic": {
        "strategy": "streaming_diloco",
        "fragments": 4,
        "codec": {"int4": {"rounding": "stochastic"}},
    },
    "decoupled_int4": {"strategy": "decoupled", "fragments": 8, "codec": "int4"},
    "parameter_server_int8": {"strategy": "parameter_server", "codec": "int8"},
    "sparseloco": {"preset": "sparseloco"},
    "pursuit": {
        "strategy": "diloco",
        "every": 2,
        "codec": {"pursuit": {"bits": 0.63}},
        "error_feedback": 0.9,
        "outer": {"learning_rate": 1.0, "momentum": 0.0},
    },
}
"""The `sync` sections that the manual or the planner recommends."""
COLUMNS = {
    "setting": "{setting}",
    "parameters": "{millions:g}M",
    "payload bytes": "{payload_bytes:.3f}",
    "CPU ns": "{cpu_ns:.1f}",
    "/ copy": "{copies:.1f}",
    "peak bytes": "{peak_bytes:.1f}",
    "checksum": "{checksum}",
}
LEGEND = """  payload bytes   size of one cluster's encoded update, per parameter
  CPU ns          user and system time of all threads, per parameter and round
  / copy          that time relative to copying the weights into preallocated memory
  peak bytes      peak resident memory beyond the weights and gradients, per parameter
  checksum        of DiLoCo's final global weights; equal for commits that compute the same bits"""
_NOISE_ELEMENTS = 100_003


def build(
    rank: fleet.Rank, config: SyncConfig, weights: torch.Tensor, gradient: torch.Tensor
) -> ParameterSync | GradientSync | AsynchronousSync:
    """Build the sync that `config` describes, with fragments of equal size."""
    assert rank.fabric is not None
    vectors = [
        RailVector(
            rank.fabric,
            CanonicalVector({"weight": len(part)}),
            [FlatRun(0, len(part), 0, int(part.storage_offset()))],
        )
        for part in weights.tensor_split(config.fragments or 1)
    ]
    outer = OuterSGD(config.outer.learning_rate, config.outer.momentum)
    if config.strategy == "allreduce":
        return GradientSync(vectors[0], codec=config.build_codec(), requantize=config.requantizes)
    if config.strategy in ("decoupled", "parameter_server"):
        # Steps take no time here. Bounded staleness makes each cluster wait for its replies instead of skipping pushes.
        quorum = rank.fabric.clusters if config.strategy == "decoupled" else 1
        merge = "rda" if config.strategy == "decoupled" else "average"
        client = AsynchronousSync(
            vectors,
            Policy(outer, quorum=quorum, grace=0.0, merge=merge, staleness=1),
            every=config.every,
            masters=lambda: [weights],
            publish=lambda: None,
            codec=config.build_codec(),
        )
        client.begin(0)
        return client
    return ParameterSync(
        vectors,
        Rounds(every=config.every, outer=outer, overlap=config.overlap, mix=config.mix),
        masters=lambda: [weights],
        publish=lambda: None,
        codec=config.build_codec(),
        error_feedback=config.error_feedback,
        gradients=lambda: [gradient],
    )


def add_noise(vector: torch.Tensor, deviation: float, seed: int) -> torch.Tensor:
    """Add Gaussian noise to `vector` in place. The noise repeats, so that it needs little time and memory."""
    noise = deviation * torch.randn(_NOISE_ELEMENTS, generator=torch.Generator().manual_seed(seed))
    for part in vector.split(_NOISE_ELEMENTS):
        part.add_(noise[: len(part)])
    return vector


def measure(rank: fleet.Rank, setting: str, size: int, rounds: int) -> dict[str, Any]:
    """Sync `size` parameters `rounds` times, and return this cluster's costs per parameter."""
    config = SyncConfig.model_validate(SETTINGS[setting])
    codec = config.build_codec()
    weights = add_noise(torch.zeros(size), 0.02, seed=0)
    gradient = add_noise(torch.zeros(size if codec.values.uses_gradient else 0), 1.0, seed=1)
    fleet.forget_peak()
    before_bytes = fleet.held_bytes()
    sync = build(rank, config, weights, gradient)
    began_s, noise_s = time.process_time(), 0.0
    for first in range(1, rounds * config.every + 1, config.every):
        noise_s -= time.thread_time()
        add_noise(weights, 1e-3, seed=first * len(fleet.NAMES) + rank.cluster)
        noise_s += time.thread_time()
        for step in range(first, first + config.every):
            if isinstance(sync, GradientSync):
                with sync.vector.fabric.commit_scope(step) as scope:
                    sync.reduce([weights])
                    assert scope.vote().outcome == OK, "an all-reduce failed"
            else:
                sync.after_step(step, 1000 + rank.cluster)
    if isinstance(sync, AsynchronousSync):
        assert sync.barrier(rounds * config.every), "a push failed"
    cpu_s = (time.process_time() - began_s - noise_s) / rounds
    peak_bytes, checksum = fleet.peak_bytes() - before_bytes, ""
    if isinstance(sync, ParameterSync):
        assert all(fragment.merges == rounds for fragment in sync.fragments), "an outer step failed"
        checksum = f"{sync.digest() % 2**64:016x}"
    return costs_per_parameter(weights, cpu_s, peak_bytes) | {
        "payload_bytes": codec.bits / 8,
        "checksum": checksum,
    }


def measure_gloo(rank: fleet.Rank, size: int, rounds: int) -> dict[str, Any]:
    """Like `measure`, for gloo's all-reduce among all processes."""
    weights = add_noise(torch.zeros(size), 0.02, seed=rank.place)
    fleet.forget_peak()
    before_bytes = fleet.held_bytes()
    began_s = time.process_time()
    for _ in range(rounds):
        dist.all_reduce(weights)
    cpu_s = (time.process_time() - began_s) / rounds
    peak_bytes = fleet.peak_bytes() - before_bytes
    return costs_per_parameter(weights, cpu_s, peak_bytes) | {"payload_bytes": 4.0, "checksum": ""}


def costs_per_parameter(weights: torch.Tensor, cpu_s: float, peak_bytes: float) -> dict[str, Any]:
    """Relate the cost of one round to the number of `weights`, and to the time of copying them. Overwrites them."""
    size = len(weights)
    began_s = time.thread_time()
    weights[: size // 2].copy_(weights[size - size // 2 :])
    copy_s = 2 * (time.thread_time() - began_s)
    return {"cpu_ns": 1e9 * cpu_s / size, "copies": cpu_s / copy_s, "peak_bytes": peak_bytes / size}


def measure_row(setting: str, millions: float, rounds: int, clusters: int) -> dict[str, Any]:
    """Start the clusters, and return the highest costs among them for one of `SETTINGS`, or for `gloo`."""
    fleet.say(f"host_cost: {setting}, {millions:g}M parameters")
    size = int(millions * 1e6)
    if setting == "gloo":
        with fleet.start(fleet.Wiring(sizes=(1,) * clusters, fabric=False)) as (group,):
            costs = group.run(measure_gloo, size, rounds)
    else:
        with fleet.start(fleet.Wiring(sizes=(1,) * clusters, side=True)) as (group,):
            costs = group.run(measure, setting, size, rounds)
    highest = {name: max(cost[name] for cost in costs) for name in costs[0]}
    fleet.say(f"host_cost: {highest['cpu_ns']:.1f} ns, {highest['peak_bytes']:.1f} bytes")
    return {"setting": setting, "millions": millions, **highest}


def measure_commit(commit: str, arguments: list[str]) -> list[dict[str, Any]]:
    """Run this benchmark with `arguments` on the package of another commit, and return its rows."""
    with tempfile.TemporaryDirectory() as directory:
        archive = subprocess.check_output(["git", "archive", commit, "moe_fragment"], cwd=fleet.ROOT)
        subprocess.run(["tar", "x"], input=archive, cwd=directory, check=True)
        shutil.copytree(fleet.ROOT / "benchmarks", f"{directory}/benchmarks")
        command = [sys.executable, "-m", "benchmarks.sync.host_cost", "--json", *arguments]
        output = subprocess.check_output(command, cwd=directory, env=os.environ | {"PYTHONPATH": directory})
    rows = [row for row in json.loads(output)["rows"] if row["setting"] in SETTINGS]
    return [row | {"setting": f"{row['setting']} at {commit}"} for row in rows]


def measure_hivemind(millions: float, rounds: int, clusters: int) -> list[dict[str, Any]]:
    """Return one row for each compression of hivemind's averager. Its memory is not measured."""
    from benchmarks.sync import hivemind_averager

    common = {"millions": millions, "copies": math.nan, "peak_bytes": math.nan, "checksum": ""}
    return [
        {"setting": name, **common, **hivemind_averager.measure(name, int(millions * 1e6), rounds, clusters)}
        for name in hivemind_averager.COMPRESSIONS
    ]


def main() -> None:
    parser = fleet.command_line("host_cost", __doc__, LEGEND)
    parser.add_argument(
        "--millions", type=float, nargs="+", default=[20, 200], help="millions of parameters (20 200)"
    )
    parser.add_argument(
        "--settings",
        nargs="+",
        choices=[*SETTINGS, "all"],
        default=["diloco", "streaming_fp4"],
        help="sync settings to measure (diloco streaming_fp4)",
    )
    parser.add_argument("--rounds", type=int, default=12, help="outer steps per fragment (12)")
    parser.add_argument("--clusters", type=int, choices=(2, 3, 4), default=2, help="number of clusters (2)")
    parser.add_argument("--commit", help="also measure this git commit")
    parser.add_argument("--hivemind", action="store_true", help="also measure hivemind's averager")
    options = parser.parse_args()
    if options.hivemind and find_spec("hivemind") is None:
        parser.error("--hivemind needs the hivemind package; run `pip install hivemind`")
    settings = [*SETTINGS] if "all" in options.settings else [*options.settings]
    if "allreduce" in settings:
        settings.insert(0, "gloo")
    rows = [
        measure_row(setting, millions, options.rounds, options.clusters)
        for setting in settings
        for millions in options.millions
    ]
    if options.commit:
        arguments = ["--settings", *options.settings, "--millions", *map(str, options.millions)]
        arguments += [f"--rounds={options.rounds}", f"--clusters={options.clusters}"]
        rows += measure_commit(options.commit, arguments)
    if options.hivemind:
        for millions in options.millions:
            rows += measure_hivemind(millions, options.rounds, options.clusters)
    fleet.answer("host_cost", {"rows": rows}, fleet.table(COLUMNS, rows), as_json=options.json)


if __name__ == "__main__":
    main()
