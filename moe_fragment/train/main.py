"""The entry point of a rank, started through `recipes/pretrain.py` or `python -m moe_fragment.train`."""

from __future__ import annotations

import argparse
import contextlib
import logging
import os
import sys
import traceback
import warnings

from moe_fragment import ConfigError, FleetError, Recipe, World, init_world
from moe_fragment.import_speedup import heavy_imports
from moe_fragment.launch.exit_codes import input_error_code
from moe_fragment.launch.exit_record import ExitRecord, report_error
from moe_fragment.launch.out_of_memory import explain_out_of_memory
from moe_fragment.launch.start_method import default_to_fork
from moe_fragment.launch.startup_phases import write_log
from moe_fragment.observe.run_warnings import run_warnings

_PEER_EXIT_S = 1.0
"""Time to wait for a failing rank to exit after its connections have closed."""


def arguments() -> argparse.ArgumentParser:
    """Build the command-line parser of a rank."""
    parser = argparse.ArgumentParser(
        prog="pretrain.py",
        description="Train a mixture-of-experts model across clusters. Start this script with the deepspeed "
        "launcher: one launcher for the whole fleet, or one per cluster with --cluster.",
    )
    parser.add_argument("--recipe", required=True, metavar="FILE", help="path of the recipe's YAML file")
    parser.add_argument("--cluster", metavar="NAME", help="which cluster of the topology this launcher runs")
    parser.add_argument(
        "--coordinator",
        metavar="HOST:PORT",
        help="address of the coordinator, the service that tracks which clusters are in the run. If the "
        "clusters communicate through an object store, give the run's folder in that store instead "
        "(default: from the recipe)",
    )
    parser.add_argument("--local_rank", type=int, default=0, help=argparse.SUPPRESS)
    parser.add_argument(
        "overrides", nargs="*", metavar="section.field=value", help="recipe fields to override"
    )
    return parser


def main(argv: list[str] | None = None) -> None:
    """Run one rank, then exit with code 0 on success, 2 for invalid input and 1 for any other error."""
    options = arguments().parse_args(argv)
    default_to_fork()
    logging.basicConfig(level=logging.WARNING, format="%(levelname)s %(name)s: %(message)s")
    warnings.filterwarnings("ignore", category=FutureWarning, module="torch.distributed")
    world = None
    try:
        recipe = Recipe.load(options.recipe, options.overrides)
        with heavy_imports():
            world = init_world(recipe, cluster=options.cluster, coordinator=options.coordinator)
            from moe_fragment.train.trainer import train_recipe
        train_recipe(recipe, world)
        world.leave()
        # One rank per launcher reports. Only a launcher of the whole fleet has a store.
        if world.local_rank == 0 and (world.store is None or world.cluster == recipe.fleet().names[0]):
            for warning in run_warnings(recipe.run_directory):
                write_log(f"warning: {warning}")
    except ConfigError as error:
        code = input_error_code(error)
        _exit(ExitRecord(str(error)), code, world, on_every_rank=getattr(error, "is_rank_specific", False))
    except FleetError as error:
        _exit(ExitRecord(str(error)), 1, world)
    except KeyboardInterrupt:
        _exit(ExitRecord("interrupted"), 130, None)
    except Exception as error:
        if world and (explained := explain_out_of_memory(error, recipe, world.cluster, world.local_rank)):
            code, record = explained
            _exit(record, code, world, on_every_rank=True)
        location = f"cluster {world.cluster}, rank {world.local_rank}" if world else "before joining"
        summary = f"{type(error).__name__}: {error}".splitlines()[0]
        _exit(ExitRecord(f"{location}: {summary}\n{traceback.format_exc()}"), 1, world)
    # Skip interpreter shutdown, which can crash gloo's native threads.
    with contextlib.suppress(OSError):  # the log's disk may be full
        sys.stdout.flush()
        sys.stderr.flush()
    os._exit(0)


def _exit(record: ExitRecord, code: int, world: World | None, *, on_every_rank: bool = False) -> None:
    # Invalid input usually fails on all ranks alike, so only the first rank reports it.
    is_first = world.local_rank == 0 if world is not None else os.environ.get("LOCAL_RANK", "0") == "0"
    if world is not None and code != 130:
        world.watchdog.report(wait_s=_PEER_EXIT_S if code == 1 else 0.0)  # log the root cause first
    if code == 1 or is_first or on_every_rank:
        report_error(record)
    os._exit(code)
