"""Time to a target loss for each sync strategy, compared with all-reduce, on links scaled to match a large model.

What matters is the ratio of communication to compute time. All-reducing the bf16 gradients of a 12B model sends 2 (C -
1) / C x 24 GB from each of C clusters: 24, 32 and 36 GB for 2, 3 and 4 clusters. That takes 96, 128 and 144 s at 2
Gbit/s per cluster, or 38 to 58 s at 5 Gbit/s. A step of 2**20 tokens is 7.5e16 FLOP, or 3.0 s on 64 H100s at 40 % of
989 TFLOP/s. One all-reduce therefore costs 32, 43 and 48 steps, or 13 to 19. This benchmark times a small model's step
and scales the emulated bandwidth, split evenly over a cluster's links, to the same ratio. Round-trip times (80 and 20
ms) scale with the step.

Experts are replicated and routing is local, so only the strategy communicates. The baseline all-reduces bf16 gradients
after backward; overlap could save it one step in 13 or 32. The other strategies get more steps, each with its own
cosine schedule, to reach the baseline's final evaluation loss. For comparison, Decoupled DiLoCo reports a speed-up
above 20 at equal loss for 12B parameters in four regions at 2 to 5 Gbit/s.

Not measured: accelerators, a real WAN, and how many extra steps a large model needs. All clusters share this machine's
cores, so steps, and with them the links, are slower in larger fleets.
"""

from __future__ import annotations

import itertools
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml

from benchmarks import fleet
from benchmarks.fleet import say
from moe_fragment.observe import RunLog
from moe_fragment.sweep import Sweep, SweepError, build_table, run_sweep
from moe_fragment.sweep.table import cost_to_target, plain_bytes_per_step

PARAMETERS = 12e9
STEP_TOKENS = 2**20
FLOP_PER_S = 64 * 989e12 * 0.4
LARGE_STEP_S = 6 * PARAMETERS * STEP_TOKENS / FLOP_PER_S
BF16_BYTES = 2
NAMES = ("alpha", "beta", "gamma", "delta")
MIXTURES = ({"prose": 0.8, "code": 0.2}, {"prose": 0.2, "code": 0.8})
"""Data mixtures, assigned to the clusters alternately."""
REFERENCE = "allreduce bf16"
OUTER = {"learning_rate": 0.7, "momentum": 0.5}
"""Less outer momentum than published, because 0.9 hurts the loss in a run with only a few dozen outer steps."""
STRATEGIES: dict[str, dict[str, Any]] = {
    REFERENCE: {"codec": "bf16"},
    "butterfly": {"strategy": "butterfly", "every": 32},
    "local_sgd, int4": {"strategy": "local_sgd", "every": 32, "codec": "int4"},
    "teleport": {"strategy": "teleport", "every": 64},
    "diloco, int4": {"strategy": "diloco", "every": 32, "outer": OUTER, "codec": "int4"},
    "streaming, int4": {
        "strategy": "streaming_diloco",
        "every": 32,
        "outer": OUTER,
        "overlap": 5,
        "codec": "int4",
    },
    "decoupled, int4": {"strategy": "decoupled", "every": 32, "outer": OUTER, "overlap": 5, "codec": "int4"},
    "parameter_server, int4": {"strategy": "parameter_server", "every": 32, "codec": "int4"},
}
"""The `sync` section of each benchmarked strategy, by label."""
LONGER = {"decoupled, int4": 2.0, "parameter_server, int4": 2.0}
"""Additional step multipliers for strategies that converge more slowly."""


@dataclass(frozen=True, kw_only=True)
class Wan:
    """The large model's network: each cluster's total one-way bandwidth and the round-trip time."""

    gbps: float
    rtt_ms: float

    def steps_per_exchange(self, clusters: int) -> float:
        """Return the duration of the large model's all-reduce, in training steps."""
        return exchange_bytes(PARAMETERS, clusters) * 8 / (self.gbps * 1e9) / LARGE_STEP_S

    def scaled(self, clusters: int, step_s: float, parameters: float) -> dict[str, Any]:
        """Return a topology that gives the small model the large model's ratio of communication to compute."""
        exchange_s = self.steps_per_exchange(clusters) * step_s
        bits_per_s = 8 * exchange_bytes(parameters, clusters) / exchange_s / (clusters - 1)
        return fleet_of(
            clusters, f"{bits_per_s / 1e6:.4f} Mbit/s", f"{self.rtt_ms * step_s / LARGE_STEP_S:.4f} ms"
        )


def exchange_bytes(parameters: float, clusters: int) -> float:
    """Return the bytes that each cluster sends in an all-reduce of bf16 gradients."""
    return 2 * (clusters - 1) / clusters * BF16_BYTES * parameters


def fleet_of(clusters: int, bandwidth: str, rtt: str) -> dict[str, Any]:
    """Return a fully connected topology of single-process clusters."""
    names = NAMES[:clusters]
    pairs = itertools.combinations(names, 2)
    return {
        "clusters": [{"name": name, "processes": 1} for name in names],
        "links": [{"between": list(pair), "bandwidth": bandwidth, "rtt": rtt} for pair in pairs],
    }


WANS = (Wan(gbps=2, rtt_ms=80), Wan(gbps=5, rtt_ms=20))


def sweep_of(
    home: Path, name: str, runs: dict[str, dict[str, Any]], topology: dict[str, Any], *, emulate: bool
) -> Sweep:
    """Build a sweep in `home` over the compression sweep's model. `runs` maps labels to recipe overrides."""
    shipped = yaml.safe_load((fleet.ROOT / "recipes" / "sweeps" / "compression.yaml").read_text())
    names = [cluster["name"] for cluster in topology["clusters"]]
    changes = {
        **shipped["set"],
        "fabric.emulate": emulate,
        "topology": topology,
        "data.mixture": dict(zip(names, itertools.cycle(MIXTURES), strict=False)),
    }
    data = {
        "name": name,
        "out": str(home),
        "recipe": str(fleet.ROOT / "recipes" / "demo.yaml"),
        "set": changes,
        "runs": [{"name": f"run-{at}", "set": runs[label]} for at, label in enumerate(runs)],
    }
    path = home / f"{name}.yaml"
    path.write_text(yaml.safe_dump(data, sort_keys=False))
    return Sweep.load(path)


def run(sweep: Sweep) -> None:
    """Run a sweep, and raise `SweepError` only if its first run, the baseline, fails."""
    if sweep.jobs[0] in run_sweep(sweep):
        raise SweepError(f"run {sweep.jobs[0].label} failed")


def calibrate(home: Path, clusters: int) -> tuple[float, float]:
    """Return the small model's compute time per step and its parameter count.

    The time is the first decile of 90 steps without communication, because other jobs can only slow a step down.
    """
    alone = {
        "alone": {
            "train.steps": 100,
            "sync": {"strategy": "teleport", "every": 1000, "guard": {"warn": 9, "refuse": 9}},
        }
    }
    links = fleet_of(clusters, "1 Gbit/s", "1 ms")
    sweep = sweep_of(home, f"calibration-{clusters}", alone, links, emulate=False)
    run(sweep)
    (job,) = sweep.jobs
    steps = RunLog(job.recipe.run_directory).steps
    step_s = float(steps[steps["step"].between(10, 99)].groupby("step")["step_s"].max().quantile(0.1))
    return step_s, plain_bytes_per_step(job) / (2 * (clusters - 1)) / 4


def measure(
    home: Path, wan: Wan, clusters: int, step_s: float, parameters: float, steps: int, longer: float
) -> list[dict[str, Any]]:
    """Return one row per strategy. The baseline trains for `steps` steps, and the rest `longer` times as many."""
    runs = {
        label: {
            "sync": sync,
            "train.steps": steps if label == REFERENCE else round(steps * longer * LONGER.get(label, 1.0)),
            "train.eval_every": 20,
        }
        for label, sync in STRATEGIES.items()
    }
    links = wan.scaled(clusters, step_s, parameters)
    sweep = sweep_of(home, f"wan-{wan.gbps:g}-{clusters}", runs, links, emulate=True)
    run(sweep)
    table = build_table(sweep)
    curves = {
        label: table.curves[table.curves["run"] == job.name].reset_index(drop=True)
        for label, job in zip(STRATEGIES, sweep.jobs, strict=True)
    }
    rows = []
    target = float(curves[REFERENCE]["eval_loss"].iloc[-1])
    for (label, curve), row in zip(curves.items(), table.rows.to_dict("records"), strict=True):
        if row["status"] != "complete":
            say(f"strategies: {label} failed and is left out")
            continue
        to_target = cost_to_target(curve, target)
        waited_s = row["wan_wait_s"] / row["steps"]
        rows.append(
            {
                "clusters": clusters,
                "gbps": wan.gbps,
                "rtt_ms": wan.rtt_ms,
                "strategy": label,
                "steps": row["steps"],
                "final_loss": row["eval_loss"],
                "target_loss": target,
                "bytes_per_step": row["wan_bytes_per_step"],
                "computed_s": row["compute_s"] / row["steps"],
                "waited_s": waited_s,
                "undisturbed_step_s": step_s + waited_s,
                **to_target,
            }
        )
    reference = rows[0]
    for row in rows:
        row["ratio"] = reference["seconds_to_target"] / row["seconds_to_target"]
        row["undisturbed_step_ratio"] = reference["undisturbed_step_s"] / row["undisturbed_step_s"]
        row["undisturbed_ratio"] = (
            row["undisturbed_step_ratio"] * reference["steps_to_target"] / row["steps_to_target"]
        )
    return rows


COLUMNS = {
    "clusters": "{clusters}",
    "link of the 12 B model": "{gbps:g} Gbit/s, {rtt_ms:g} ms",
    "strategy": "{strategy}",
    "kB a step": "{kb:,.1f}",
    "computed, ms a step": "{computed_ms:.0f}",
    "waited, ms a step": "{waited_ms:.0f}",
    "steps to target": "{steps_to_target:.0f}",
    "seconds to target": "{seconds_to_target:.1f}",
    "**times faster to target**": "**{ratio:.1f}**",
    "undisturbed": "{undisturbed_ratio:.1f}",
    "undisturbed, per step": "{undisturbed_step_ratio:.1f}",
    "final loss (steps)": "{final_loss:.3f} ({steps:.0f})",
}


def render(rows: list[dict[str, Any]]) -> str:
    """Format the results as a table, with nan where the target loss was not reached."""
    shown = [
        row
        | {f"{name}_ms": 1e3 * row[f"{name}_s"] for name in ("computed", "waited")}
        | {"kb": row["bytes_per_step"] / 1e3}
        for row in rows
    ]
    return fleet.table(COLUMNS, shown)


def main() -> None:
    parser = fleet.command_line(
        "strategies",
        __doc__,
        """  times faster   the baseline's measured time to the target loss divided by this strategy's
  undisturbed    the same ratio using the calibrated compute time per step, which removes the effect of other
                 jobs on this machine""",
    )
    parser.add_argument(
        "--clusters",
        type=int,
        nargs="+",
        default=[2, 3, 4],
        choices=[2, 3, 4],
        help="fleet sizes to benchmark (2 3 4)",
    )
    parser.add_argument(
        "--gbps",
        type=float,
        nargs="+",
        default=[2.0, 5.0],
        choices=[2.0, 5.0],
        help="bandwidths to benchmark (2 5)",
    )
    parser.add_argument("--steps", type=int, default=200, help="training steps of the baseline (200)")
    parser.add_argument(
        "--longer", type=float, default=2.0, help="step multiplier for the other strategies (2)"
    )
    parser.add_argument(
        "--step-ms", type=float, help="compute time per step; set it on a busy machine (default: measured)"
    )
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        home = Path(folder)
        rows = []
        for clusters in options.clusters:
            step_s, parameters = calibrate(home, clusters)
            if options.step_ms:
                step_s = options.step_ms / 1e3
            say(f"strategies: {clusters} clusters, a step computes {1e3 * step_s:.1f} ms")
            for wan in [wan for wan in WANS if wan.gbps in options.gbps]:
                exchange = wan.steps_per_exchange(clusters)
                say(f"strategies: {wan.gbps:g} Gbit/s, an exchange takes as long as {exchange:.1f} steps")
                rows += measure(home, wan, clusters, step_s, parameters, options.steps, options.longer)
    fleet.answer("strategies", {"rows": rows}, render(rows), as_json=options.json)


if __name__ == "__main__":
    main()
