"""Measure the throughput that a sync mode keeps at 100 Mbit/s and 100 ms, with a GPU's step time.

A run on an unlimited link gives this machine's step time. A second run emulates the link, slowed by the factor by which
that step is longer than the GPU's. Both train a run of the sweep `task` with adapters of rank 4. The machine should be
idle.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pandas as pd

from benchmarks.fleet import answer, command_line
from moe_fragment import Recipe, RunLog
from moe_fragment.sweep import Sweep, run_sweep

BITS_PER_S = 100e6
RTT_S = 0.1
RUNS = ("overlapped", "int4-gradients", "slow-link")
WARM_UP_STEPS = 2
TIMED_STEPS = 10
"""They precede the last step, whose sync always blocks."""


def mean_step(run: str, name: str, data: Path, out: Path, *overrides: str) -> pd.Series:
    """Train, unless that is done, and return the mean `step_s` and `wan_wait_s` of the timed steps."""
    settings = [
        f"name={name}",
        f"out={out}",
        f"data.data_dir={data.resolve()}",
        "model.lora.r=4",
        f"train.steps={WARM_UP_STEPS + TIMED_STEPS + 1}",
        "train.eval_every=0",
        "train.checkpoint_every=0",
        "data.eval_sequences=2",
    ]
    sweep = Sweep.load("task", settings)
    job = next(job for job in sweep.jobs if job.name == run)
    overrides = (*job.overrides, *overrides)
    job = replace(job, overrides=overrides, recipe=Recipe.load(sweep.recipe, overrides))
    if run_sweep(replace(sweep, jobs=(job,), config=sweep.config.model_copy(update={"test_files": None}))):
        raise SystemExit(f"run {name} failed")
    steps = RunLog(job.recipe.run_directory).steps
    is_timed = steps["step"].between(WARM_UP_STEPS + 1, WARM_UP_STEPS + TIMED_STEPS)
    return steps.loc[is_timed, ["step_s", "wan_wait_s"]].mean()


def main() -> None:
    parser = command_line("throughput", __doc__)
    parser.add_argument("data", type=Path, help="a folder written by benchmarks.task.data")
    parser.add_argument("--run", choices=RUNS, default=RUNS[0], help="the run of the sweep")
    parser.add_argument("--gpu-step", type=float, default=0.5, help="the GPU's step time in seconds")
    parser.add_argument(
        "--out", type=Path, default=Path("runs/task-benchmark"), help="where to write the runs"
    )
    options = parser.parse_args()
    unlimited = mean_step(options.run, "unlimited", options.data, options.out, "fabric.emulate=false")
    scale = unlimited["step_s"] / options.gpu_step
    link = f"between: [alpha, beta], bandwidth: {BITS_PER_S / scale / 1e6:.3f} Mbit/s, rtt: {RTT_S * scale:.3f} s"
    limited = mean_step(
        options.run,
        f"limited-{options.gpu_step:g}",
        options.data,
        options.out,
        "fabric.emulate=true",
        f"topology.links=[{{{link}}}]",
    )
    # The added waiting varies less between two runs than their compute time does.
    added_s = limited["wan_wait_s"] - unlimited["wan_wait_s"]
    figures = {
        "scale": scale,
        "by_step_time": unlimited["step_s"] / limited["step_s"],
        "by_waiting": unlimited["step_s"] / (unlimited["step_s"] + added_s),
    }
    text = (
        "With the link slowed {scale:.1f} times, the run keeps {by_step_time:.1%} of its throughput, "
        "or {by_waiting:.1%} if only the added waiting counts."
    )
    answer("task throughput", figures, text.format(**figures), as_json=options.json)


if __name__ == "__main__":
    main()
