"""What the deepspeed launcher starts on every rank, through `recipes/pretrain.py` or `python -m moe_fragment.train`."""

from __future__ import annotations

import argparse
import contextlib
import logging
import os
import sys
import traceback
import warnings

from moe_fragment import init_world
from moe_fragment.fabric import FleetError
from moe_fragment.fault_tolerance.watchdog import Watchdog
from moe_fragment.import_speedup import heavy_imports
from moe_fragment.launch.startup_phases import announce_phase, write_log
from moe_fragment.runtime.device import DeviceError
from moe_fragment.runtime.process_group import WorldError
from moe_fragment.schema import ConfigError
from moe_fragment.settings.recipe import Recipe

_DYING_S = 1.0
"""How long a rank may take to be gone after its connections are."""


def arguments() -> argparse.ArgumentParser:
    """The command line of a rank."""
    parser = argparse.ArgumentParser(
        prog="pretrain.py",
        description="Train a mixture-of-experts model across clusters. Started by the deepspeed launcher: without "
        "--cluster one launcher runs the whole fleet, with it one cluster of a fleet that others join.",
    )
    parser.add_argument("--recipe", required=True, metavar="FILE", help="recipe (YAML)")
    parser.add_argument("--cluster", metavar="NAME", help="which cluster of the topology this launcher runs")
    parser.add_argument(
        "--coordinator",
        metavar="HOST:PORT",
        help="where the coordinator is, or the fleet's folder in a store; default: the recipe's",
    )
    parser.add_argument("--local_rank", type=int, default=0, help=argparse.SUPPRESS)
    parser.add_argument("overrides", nargs="*", metavar="section.field=value", help="changes to the recipe")
    return parser


def main(argv: list[str] | None = None) -> None:
    """Run one rank and end the process: 0 when the run is complete, 2 for bad input, 1 otherwise."""
    options = arguments().parse_args(argv)
    logging.basicConfig(level=logging.WARNING, format="%(levelname)s %(name)s: %(message)s")
    warnings.filterwarnings("ignore", category=FutureWarning, module="torch.distributed")
    watch = None
    try:
        recipe = Recipe.load(options.recipe, options.overrides)
        with heavy_imports():
            world = init_world(recipe, cluster=options.cluster, coordinator=options.coordinator)
            watch = world.watchdog
            from moe_fragment.train.trainer import train_recipe
        announce_phase("loading the data")
        train_recipe(recipe, world)
        world.leave()
    except (ConfigError, WorldError, FleetError) as error:
        code = 2 if isinstance(error, (ConfigError, WorldError)) else 1
        _end(f"moe-fragment: {error}", code, watch, alone=isinstance(error, DeviceError))
    except KeyboardInterrupt:
        _end("moe-fragment: interrupted", 130, None)
    except Exception as error:
        place = f"cluster {watch.this.cluster}, rank {watch.this.rank}" if watch else "before joining"
        what = f"{type(error).__name__}: {error}".splitlines()[0]  # the line that `moe-fragment launch` shows
        _end(f"moe-fragment: {place}: {what}\n{traceback.format_exc()}", 1, watch)
    # Native threads of gloo may still run; leaving through the interpreter's teardown can crash in them.
    with contextlib.suppress(OSError):  # the disk of its log is full
        sys.stdout.flush()
        sys.stderr.flush()
    os._exit(0)


def _end(message: str, code: int, watch: Watchdog | None, *, alone: bool = False) -> None:
    # Bad input is the same for all ranks of a launcher until they have joined, and of a cluster afterwards.
    first = watch.this.rank == 0 if watch is not None else os.environ.get("LOCAL_RANK", "0") == "0"
    if watch is not None and code != 130:
        watch.report(wait_s=_DYING_S if code == 1 else 0.0)  # the cause before what it led to here
    if code == 1 or first or alone:
        write_log(message.rstrip())
    os._exit(code)
