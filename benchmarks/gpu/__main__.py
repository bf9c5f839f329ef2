"""Tokens per second, MFU, idle share and memory of training on one GPU, beside other trainers and the planner.

rows:
  60b      six layers of `init`'s 60B recipe, with one rank's share of the experts on each cluster
  7b       `init`'s 7B recipe
  qwen     `init`'s LoRA recipe for Qwen3-30B-A3B, on eight layers
  gpt-oss  the same for gpt-oss-20b

sides:
  ours, ours-4-clusters, ours-int4  this package's whole trainer
  plain, transformers, torchtitan   compiled models in a plain loop, with the recipe's optimizer
  peft, peft-liger                  transformers with peft in the same loop, without and with Liger's kernels

Nothing is downloaded: weights are random, and the text is SymPy's source code. The checkpoints take 27 GB of disk.

A timed step has only a few micro-batches. The time of one is measured too, and gives the figures for the recipe's real
step. OUT gets results.json, report.md with the kernel profiles, and logs.txt, after each side. Sides that OUT lists as
done are not repeated, so use another directory after changing the code. The exit status is 1 if a side has failed.
"""

from __future__ import annotations

import argparse
import os
import signal
import sys
import tempfile
from contextlib import closing
from dataclasses import replace
from pathlib import Path

from benchmarks import fleet
from benchmarks.gpu.report import DONE, FAILED, LEGEND, Report
from benchmarks.gpu.rows import SIDES, Settings, Side
from benchmarks.gpu.schedule import NoGpuError, Schedule


def build_parser() -> argparse.ArgumentParser:
    """Return the parser of the command line."""
    parser = fleet.command_line("python -m benchmarks.gpu", __doc__, LEGEND)
    parser.prog = "python -m benchmarks.gpu"
    parser.add_argument("out", type=Path, metavar="OUT", help="the directory of the results")
    parser.add_argument(
        "overrides", nargs="*", metavar="section.field=value", help="recipe fields to override on all sides"
    )
    rows = list(dict.fromkeys(side.row for side in SIDES))
    names = list(dict.fromkeys(side.name for side in SIDES))
    parser.add_argument("--row", action="append", choices=rows, help="repeatable; default: all")
    parser.add_argument("--side", action="append", choices=names, help="repeatable; default: all")
    parser.add_argument(
        "--variant",
        action="append",
        nargs="+",
        default=[],
        metavar=("SIDE", "section.field=value"),
        help="also run this side with these overrides; repeatable",
    )
    parser.add_argument("--tiny", action="store_true", help="run tiny models on CPUs, by default eagerly")
    parser.add_argument("--inputs", type=Path, help="keep recipes and checkpoints here, and reuse them")
    parser.add_argument("--micro-batches", type=int, default=4, help="in a timed step; at least 3")
    parser.add_argument("--steps", type=int, default=3, help="timed steps of each side")
    parser.add_argument(
        "--timeout", type=float, default=300.0, help="seconds for each preparation, warm-up and turn"
    )
    return parser


def select_sides(options: argparse.Namespace) -> list[Side]:
    """Return the sides that the options ask for, or raise `ValueError`."""
    overrides = tuple(options.overrides)
    in_rows = [
        replace(side, user_overrides=overrides) for side in SIDES if side.row in (options.row or [side.row])
    ]
    for name in (*(options.side or ()), *(variant[0] for variant in options.variant)):
        if all(side.name != name for side in in_rows):
            raise ValueError(f"the selected rows have no side {name!r}")
    selected = []
    for side in in_rows:
        if side.name in (options.side or [side.name]):
            selected.append(side)
        for name, *fields in options.variant:
            if name == side.name:
                selected.append(replace(side, user_overrides=(*overrides, *fields)))
    return list(dict.fromkeys(selected))


def main() -> None:
    parser = build_parser()
    options = parser.parse_intermixed_args()
    if options.micro_batches < 3 or options.steps < 1:
        parser.error("--micro-batches must be at least 3, and --steps at least 1")
    try:
        selected = select_sides(options)
        report = Report(options.out, is_tiny=options.tiny)
    except ValueError as error:
        parser.error(str(error))
    os.environ.pop("DS_ACCELERATOR", None)  # The other benchmarks need it set to `cpu`.
    os.environ["HF_HUB_OFFLINE"] = "1"
    os.environ.setdefault("OMP_NUM_THREADS", "1")  # As `launch` does.
    os.environ.setdefault("TORCHINDUCTOR_COMPILE_THREADS", "6")  # Several peers compile at once.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    with tempfile.TemporaryDirectory(prefix="gpu-benchmark-") as runs:
        settings = Settings(
            inputs=(options.inputs or Path(runs)).resolve(),
            runs=Path(runs),
            is_tiny=options.tiny,
            micro_batches=options.micro_batches,
            steps=options.steps,
            timeout_s=options.timeout,
        )
        with closing(Schedule(settings, report)) as schedule:
            try:
                schedule.run([side for side in selected if report.status(side) != DONE])
            except NoGpuError as error:
                parser.error(str(error))
    fleet.answer("gpu", report.as_dict(), report.summary(), as_json=options.json)
    sys.exit(any(report.status(side) == FAILED for side in selected))


if __name__ == "__main__":
    main()
