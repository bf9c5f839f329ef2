"""Copy the last steps of a run's log, for the notebook that shows the routing traffic of the study's model."""

from __future__ import annotations

import argparse
import json
import shutil
from pathlib import Path

import numpy as np

from benchmarks.architecture.study import RECORDED
from moe_fragment.observe import RunLog
from moe_fragment.observe.layout import Schema

_STEPS = 30
_UNCHANGED = ("schema.json", "placement.json", "topology.yaml")
_TABLES = ("metrics.jsonl", "evaluations.jsonl")
_ARRAYS = ("load.bin", "traffic.bin", "wan.bin")


def copy_steps(source: Path, target: Path, steps: range) -> None:
    """Copy some steps of one cluster's log. Its events and its recipe are left out, since they name paths."""
    target.mkdir(parents=True)
    for name in _UNCHANGED:
        shutil.copyfile(source / name, target / name)
    for name in _TABLES:
        lines = (source / name).read_text().splitlines(keepends=True)
        (target / name).write_text("".join(line for line in lines if json.loads(line).get("step") in steps))
    dtypes = Schema.read(source).records()
    for name in _ARRAYS:
        records = np.fromfile(source / name, dtypes[name])
        records[np.isin(records["step"], steps)].tofile(target / name)


def main(argv: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.architecture.excerpt", description=__doc__)
    parser.add_argument("run", type=Path, help="the directory of a run on four sites")
    parser.add_argument("--out", type=Path, default=RECORDED.with_name("four-sites"), help="a new directory")
    options = parser.parse_args(argv)
    if options.out.exists():
        parser.error(f"{options.out} exists; remove it first")
    log = RunLog(options.run)
    end = log.step_numbers[-1] + 1
    for directory in log.directories:
        copy_steps(directory, options.out / directory.name, range(end - _STEPS, end))


if __name__ == "__main__":
    main()
