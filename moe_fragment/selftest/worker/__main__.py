"""Runs one task of `doctor --gpu-test`, and appends its measurements to a file in DIRECTORY.

Usage: `python -m moe_fragment.selftest.worker DIRECTORY TASK [ARGUMENT ...]`
"""

from __future__ import annotations

import json
import os
import sys
import traceback
from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path
from typing import Any, NoReturn

from moe_fragment.import_speedup import heavy_imports
from moe_fragment.launch.exit_record import ExitRecord, report_error
from moe_fragment.launch.parent_watch import LAUNCH_PID, exit_with_parent
from moe_fragment.launch.start_method import default_to_fork
from moe_fragment.launch.startup_phases import write_log
from moe_fragment.selftest.results import RECORDS


def _measure(task: str, arguments: list[str]) -> Iterator[dict[str, Any]]:
    if task == "devices":
        with heavy_imports():
            from moe_fragment.selftest.worker.devices import find_devices

            devices = find_devices()
        yield asdict(devices)
    elif task == "kernels":
        with heavy_imports():
            from moe_fragment.selftest.worker.kernels import check_kernel
        yield from (asdict(check_kernel(name)) for name in arguments)
    elif task == "model":
        with heavy_imports():
            from moe_fragment.selftest.recipes import ALL_EXPERTS_ACTIVE, model_config
            from moe_fragment.selftest.worker.base_model import save_base_model
        save_base_model(Path(arguments[0]), model_config(**ALL_EXPERTS_ACTIVE))
    else:
        path, cluster, coordinator = arguments
        with heavy_imports():
            from moe_fragment import Recipe, init_world

            recipe = Recipe.load(path)
            world = init_world(recipe, cluster=cluster, coordinator=coordinator)
            from moe_fragment.selftest.worker.training import TASKS
            from moe_fragment.train.trainer import RecipeTrainer
        trainer = RecipeTrainer(recipe, world)
        with trainer.fleet:
            trainer.prepare()
            yield from (record for record in TASKS[task](trainer) if world.local_rank == 0)


def main() -> NoReturn:
    """Run the task that the command line names. Exit without interpreter shutdown, which can crash gloo."""
    directory, task, *arguments = sys.argv[1:]
    default_to_fork()
    exit_with_parent(int(os.environ[LAUNCH_PID]))
    try:
        for record in _measure(task, arguments):
            with Path(directory, RECORDS).open("a", encoding="utf-8") as file:
                file.write(f"{json.dumps(record)}\n")
    except Exception as error:
        write_log(traceback.format_exc().rstrip())
        report_error(ExitRecord(f"{type(error).__name__}: {error}".splitlines()[0]))
        os._exit(1)
    os._exit(0)


if __name__ == "__main__":
    main()
