"""Measure for how long a checkpoint blocks training, at two sizes ten times apart.

One rank saves fp32 weights and two moments, in tensors as large as an expert matrix of Qwen3-30B-A3B. Times are CPU
times until the call returns, relative to copying the state into existing tensors. They exclude waiting for the disk.
"""

from __future__ import annotations

import shutil
import statistics
import tempfile
import time
import warnings
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.staging import DefaultStager, StagingOptions

from benchmarks import fleet
from moe_fragment.checkpoint.background import BackgroundWriter
from moe_fragment.checkpoint.canonical_state import KINDS
from moe_fragment.checkpoint.format import Checkpoint, Manifest, checkpoint_path, save
from moe_fragment.placement import Placement

MATRIX = 2048 * 768
ONE_RANK: Any = SimpleNamespace(local_ranks=1, cluster_gather=lambda value: [value], cluster_min=int)


def _time(start: Callable[[], Any], finish: Callable[[Any], object], repeats: int) -> dict[str, float]:
    """Return the blocked time of the first call, and the median blocked and total times of the later ones."""
    blocked = []
    total = []
    for _ in range(1 + repeats):
        thread_s = time.thread_time()
        process_s = time.process_time()
        result = start()
        blocked.append(time.thread_time() - thread_s)
        finish(result)
        total.append(time.process_time() - process_s)
    return {
        "first": blocked[0],
        "later": statistics.median(blocked[1:]),
        "total": statistics.median(total[1:]),
    }


def measure(parameters: int, home: Path, repeats: int) -> list[dict[str, Any]]:
    """Time each way of saving the same state, and loading it."""
    state = {
        f"{kind}|{index}|0": part
        for kind in KINDS
        for index, part in enumerate(torch.ones(parameters).split(MATRIX))
    }
    placement = Placement(clusters=("a",), num_experts=1, layers={0: ((0,),)})
    write = partial(save, home, Manifest(1, "a", 0, "", placement, {}, {}, {}, {}, {}), rank=0, keep=1)
    writer = BackgroundWriter(ONE_RANK)
    copies = {key: torch.empty_like(part) for key, part in state.items()}

    def finish(problem: str) -> None:
        writer.wait()
        if writer.collect() is None:
            raise SystemExit(f"{problem}; lower --parameters")

    def load() -> None:
        checkpoint = Checkpoint(checkpoint_path(home, 1))
        for key, part in state.items():
            kind, name, _ = key.split("|")
            part.copy_(checkpoint.read(kind, name, 0, len(part)))

    times = {"background save": _time(lambda: writer.start(1, state, write), finish, repeats)}
    writer.close()
    times["copy"] = _time(lambda: [copies[key].copy_(state[key]) for key in state], id, repeats)
    copies.clear()
    times["blocking save"] = _time(lambda: write(state, gather=ONE_RANK.cluster_gather), id, 1)
    times["load"] = _time(load, id, repeats)
    shutil.rmtree(home / "checkpoints")
    reused = DefaultStager(StagingOptions(False, False, False, False))
    for name, stager in (("async_save", None), ("async_save, reused stager", reused)):
        start = partial(dcp.async_save, state, checkpoint_id=home / "dcp", no_dist=True, async_stager=stager)
        times[name] = _time(start, lambda future: future.result(), repeats)
    reused.close()
    size_bytes = sum(part.nbytes for part in state.values())
    return [
        {"method": name, "parameters": parameters, "bytes_per_s": size_bytes / seconds["total"]}
        | {key: value / times["copy"]["later"] for key, value in seconds.items()}
        for name, seconds in times.items()
    ]


def main() -> None:
    parser = fleet.command_line("checkpoints", __doc__)
    parser.add_argument("--parameters", type=int, default=20_000_000, help="size of the smaller model")
    parser.add_argument("--repeats", type=int, default=3, help="saves after the first one")
    options = parser.parse_args()
    rows = []
    torch.set_num_threads(1)
    warnings.filterwarnings("ignore", module="torch.distributed")  # about the single process, and overwriting
    for factor in (1, 10):
        with tempfile.TemporaryDirectory() as home:
            rows += measure(factor * options.parameters, Path(home), options.repeats)
    columns = {
        "method": "{method}",
        "parameters": "{parameters:,}",
        "blocked, first call": "{first:.1f}",
        "blocked, later": "{later:.2f}",
        "all threads": "{total:.1f}",
        "bytes per CPU second": "{bytes_per_s:.2e}",
    }
    fleet.answer("checkpoints", {"rows": rows}, fleet.table(columns, rows), as_json=options.json)


if __name__ == "__main__":
    main()
