"""Brings what clusters have written elsewhere to this machine: `moe-fragment collect`."""

from __future__ import annotations

import contextlib
import json
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from tqdm import tqdm

from moe_fragment.launch.preflight import LaunchError
from moe_fragment.launch.remote.agent import COPY, LOG
from moe_fragment.launch.remote.connection import Reached
from moe_fragment.launch.remote.file_sync import held, mark, receive, whole, write
from moe_fragment.run_directory import saved_steps
from moe_fragment.schema import ConfigError
from moe_fragment.settings.recipe import Recipe


def collect(recipe: Recipe, *, step: int | None = None, quiet: bool = False) -> dict[str, Any]:
    """Copy the clusters' logs and their newest common checkpoint into the run directory here.

    What is here already is not sent again, also after a transfer that broke off.

    Args:
        recipe: of the run.
        step: which checkpoint instead.
        quiet: no progress.

    Returns:
        run_dir, step (0 if they have none in common), bytes, clusters.

    Raises:
        ConfigError: a cluster has no checkpoint of that step.
        LaunchError: one cannot be reached.
    """
    run, topology = recipe.run_directory, recipe.fleet()
    far = {cluster.name: cluster for cluster in topology.clusters if not cluster.is_local}
    here = {name: saved_steps(run / name) for name in topology.names if name not in far}
    with contextlib.ExitStack() as stack, ThreadPoolExecutor(max(1, len(far))) as threads:

        def reach(name: str) -> tuple[Reached, list[int]]:
            directory = run / name
            order = {
                "do": COPY,
                "directory": f"{recipe.out}/{recipe.name}/{name}",
                "token": mark(directory),
                "held": held(directory, whole),
            }
            line = Reached(far[name], order)
            return line, json.loads(line.news.readline())

        reached = dict(zip(far, threads.map(reach, far), strict=True))
        lines = {name: stack.enter_context(line) for name, (line, _) in reached.items()}
        saved = here | {name: steps for name, (_, steps) in reached.items()}
        if step is None:
            step = max(set.intersection(*map(set, saved.values())), default=0)
        elif lacking := [name for name, steps in saved.items() if step not in steps]:
            raise ConfigError(
                f"cluster {' and '.join(lacking)} has no checkpoint of step {step}, but of "
                f"{', '.join(map(str, saved[lacking[0]])) or 'none'}"
            )
        for line in lines.values():
            line.tell(b"%d\n" % step)
        total = sum(int(line.news.readline()) for line in lines.values())
        with tqdm(desc="collecting", total=total, unit="B", unit_scale=True, disable=quiet or None) as bar:
            sizes = list(threads.map(lambda name: _take(lines[name], run / name, bar), lines))
    return {"run_dir": str(run), "step": step, "bytes": sum(sizes), "clusters": [*far]}


def _take(line: Reached, directory: Path, bar: tqdm) -> int:
    """Write all that comes; how many bytes."""
    has_log, size = (directory / LOG).exists(), 0  # of a launch here, which has what both ends said
    while (news := receive(line.news)) is not None:
        piece, data = news
        if piece.file != LOG or not has_log:
            write(directory, piece, data)
        bar.update(len(data))
        size += len(data)
    if code := line.end():
        raise LaunchError(f"{directory.name} could not be copied to its end (code {code})")
    return size
