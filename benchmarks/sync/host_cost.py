"""Host CPU time and peak host memory of DiLoCo's outer steps, per parameter.

Each cluster is one process that runs `ParameterSync` over loopback. Its weights are a flat fp32 vector, and Gaussian
noise stands in for training. A round syncs every fragment once, and the tenth round also compares checksums. Every row
starts new processes, and reports the cluster with the highest cost.

The default sizes need about 8 GB of memory. To measure another commit, copy this file into a checkout of that commit.
"""

from __future__ import annotations

import time
from typing import Any

import torch

from benchmarks import fleet
from moe_fragment.sync import (
    CanonicalVector,
    FlatRun,
    OuterSGD,
    ParameterSync,
    RailVector,
    Rounds,
    SyncConfig,
)

SETTINGS: dict[str, dict[str, Any]] = {
    "diloco": {"strategy": "diloco"},
    "streaming_fp4": {"preset": "streaming_fp4", "fragments": 8},
    "local_sgd_int8": {"strategy": "local_sgd", "codec": "int8"},
    "diloco_int4": {"strategy": "diloco", "codec": "int4"},
    "streaming_int4_stochastic": {
        "strategy": "streaming_diloco",
        "fragments": 4,
        "codec": {"int4": {"rounding": "stochastic"}},
    },
    "sparseloco": {"preset": "sparseloco"},
    "pursuit": {
        "strategy": "diloco",
        "every": 2,
        "codec": {"pursuit": {"bits": 0.63}},
        "error_feedback": 0.9,
        "outer": {"learning_rate": 1.0, "momentum": 0.0},
    },
}
"""The `sync` sections that the manual recommends."""
COLUMNS = {
    "setting": "{setting}",
    "parameters": "{millions:g}M",
    "payload bytes": "{payload_bytes:.3f}",
    "CPU ns": "{cpu_ns:.1f}",
    "/ copy": "{copies:.1f}",
    "peak bytes": "{peak_bytes:.1f}",
    "checksum": "{checksum:016x}",
}
LEGEND = """  payload bytes   size of one cluster's encoded update, per parameter
  CPU ns          user and system time of all threads, per parameter and round
  / copy          that time relative to copying the weights into preallocated memory
  peak bytes      peak resident memory beyond the weights and gradients, per parameter
  checksum        of the final global weights; equal for commits that compute the same bits"""
_NOISE_ELEMENTS = 100_003


def build(
    rank: fleet.Rank, config: SyncConfig, weights: torch.Tensor, gradient: torch.Tensor
) -> ParameterSync:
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


def measure(rank: fleet.Rank, setting: str, size: int, rounds: int) -> dict[str, float]:
    """Sync `size` parameters `rounds` times, and return this cluster's costs per parameter."""
    config = SyncConfig.model_validate(SETTINGS[setting])
    codec = config.build_codec()
    weights = add_noise(torch.zeros(size), 0.02, seed=0)
    gradient = add_noise(torch.zeros(size if codec.values.uses_gradient else 0), 1.0, seed=1)
    fleet.forget_peak()
    before_bytes = fleet.held_bytes()
    sync = build(rank, config, weights, gradient)
    cpu_s = 0.0
    for first in range(1, rounds * config.every, config.every):
        add_noise(weights, 1e-3, seed=first * len(fleet.NAMES) + rank.cluster)
        began_s = time.process_time()
        for step in range(first, first + config.every):
            sync.after_step(step, 1000 + rank.cluster)
        cpu_s += (time.process_time() - began_s) / rounds
    peak_bytes = fleet.peak_bytes() - before_bytes
    assert all(fragment.merges == rounds for fragment in sync.fragments), "an outer step failed"
    began_s = time.process_time()
    for part, fragment in zip(weights.tensor_split(len(sync.fragments)), sync.fragments, strict=True):
        part.copy_(fragment.outer)
    copy_s = time.process_time() - began_s
    return {
        "payload_bytes": codec.bits / 8,
        "cpu_ns": 1e9 * cpu_s / size,
        "copies": cpu_s / copy_s,
        "peak_bytes": peak_bytes / size,
        "checksum": sync.digest() % 2**64,
    }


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
    options = parser.parse_args()
    rows = []
    for setting in SETTINGS if "all" in options.settings else options.settings:
        for millions in options.millions:
            fleet.say(f"host_cost: {setting}, {millions:g}M parameters")
            with fleet.start(fleet.Wiring(sizes=(1,) * options.clusters, side=True)) as (group,):
                costs = group.run(measure, setting, int(millions * 1e6), options.rounds)
            highest = {name: max(cost[name] for cost in costs) for name in costs[0]}
            rows.append({"setting": setting, "millions": millions, **highest})
    fleet.answer("host_cost", {"rows": rows}, fleet.table(COLUMNS, rows), as_json=options.json)


if __name__ == "__main__":
    main()
