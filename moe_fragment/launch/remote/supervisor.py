"""Holds one cluster that runs on other machines: `python -m moe_fragment.launch.remote.supervisor RECIPE CLUSTER COORDINATOR`.

A launch starts one for each such cluster, as it starts a launcher for one of its own machine, and watches and ends it
in the same way. What the cluster's run directory gains there appears in the one here, and its log on standard output.
SIGINT has the cluster save and leave, SIGTERM ends it at once.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys
from collections.abc import Sequence
from pathlib import Path

from moe_fragment.coordination import fleet_secret
from moe_fragment.launch.parent_watch import LAUNCH_PID, end_with
from moe_fragment.launch.preflight import LaunchError
from moe_fragment.launch.remote.agent import END, LEAVE, LOG, RUN
from moe_fragment.launch.remote.connection import Reached
from moe_fragment.launch.remote.file_sync import held, log_files, mark, receive, write
from moe_fragment.schema import ConfigError
from moe_fragment.settings.recipe import Recipe

_NOTICE_S = 30.0


def hold(recipe: Recipe, cluster: str, coordinator: str) -> int:
    """Run a cluster on its machines until it ends; with which code, as `moe-fragment join` has them.

    Raises:
        LaunchError: they cannot be reached, or not any more.
    """
    topology = recipe.fleet()
    directory = recipe.run_directory / cluster
    order = {
        "do": RUN,
        "recipe": recipe.dump(),
        "cluster": cluster,
        "coordinator": coordinator,
        "secret": fleet_secret(),
        "token": mark(directory),
        "notice_s": _NOTICE_S,
        "held": held(directory, log_files),
    }
    with Reached(topology.clusters[topology.index(cluster)], order, _print) as line:
        signal.signal(signal.SIGINT, lambda *_: line.tell(LEAVE))
        signal.signal(signal.SIGTERM, lambda *_: line.tell(END))
        while (news := receive(line.news)) is not None:
            piece, data = news
            if piece.file == LOG:
                _print(data)
            else:
                write(directory, piece, data)
        return line.end()


def _print(data: bytes) -> None:
    with contextlib.suppress(OSError):  # the disk is full, and may not be when the cluster has started
        os.write(1, data)


def main(arguments: Sequence[str]) -> int:
    """See the module docstring; changes to the recipe come last."""
    recipe, cluster, coordinator, *overrides = arguments
    if owner := os.environ.get(LAUNCH_PID):
        end_with(int(owner))
    try:
        return hold(Recipe.load(Path(recipe), overrides), cluster, coordinator)
    except (LaunchError, ConfigError) as error:
        _print(f"moe-fragment: {error}\n".encode())
        return 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
