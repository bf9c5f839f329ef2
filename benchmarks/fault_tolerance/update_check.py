"""Measures how close healthy runs come to being left out or called diverged, and what the checks cost.

* `recorded` replays the runs that the repository has recorded. Their logs hold no norms of updates, so these are
  derived from the replicas' distance and cosine. Each is compared with the recent ones only, which is stricter.
* `live` trains tiny models with a cluster that is five times slower, and with sites that have different data.
* `cost` times the checks in such a run.

`fraction` is the largest norm of an update relative to its limit. `alarms` counts the steps that would be skipped for
their gradient norm, or whose checkpoint would count as diverged.
"""

from __future__ import annotations

import contextlib
import csv
import json
import math
import random
import statistics
import tarfile
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any
from unittest import mock

import torch

from benchmarks import fleet
from moe_fragment.checkpoint.health import LossTrend
from moe_fragment.runtime import optimizer_step
from moe_fragment.runtime.containment import Containment
from moe_fragment.sync import ParameterSync, update_check
from moe_fragment.sync.cluster_health import ClusterHealth
from moe_fragment.sync.gradient_check import GradientCheck
from moe_fragment.sync.magnitude import is_exploded
from moe_fragment.sync.update_check import UpdateHistory, UpdateNorms, norm_limit
from tests.diagnosis.fault_injection import changed
from tests.fleet.finetuning import SLOW_LINK, finetune_recipe, save_base
from tests.fleet.harness import Fleets, Rank
from tests.train.runs import ROOT, run_on

_UNKNOWN_REACH = 1e-30
"""A reach that is constant and too small to excuse any update."""
_SLOWDOWN = 5
_LOCAL_SGD = {**SLOW_LINK["sync"], "every": 10}
_SLOW_CLUSTER = {"train": {"global_batch_size": 6, "shares": {"ada": _SLOWDOWN, "bob": 1}}}
_OWN_DATA = {"data": {"mixture": {"ada": {"text": 1}, "bob": {"numbers": 1}}}}
_STREAMING = {"strategy": "streaming_diloco", "every": 8, "fragments": 2}
SCENARIOS: dict[str, tuple[dict[str, Any], dict[str, Any]]] = {
    "local SGD, slow cluster": (_LOCAL_SGD, _SLOW_CLUSTER),
    "local SGD, different data": (_LOCAL_SGD, _OWN_DATA),
    "DiLoCo with Muon, different data": (
        {"strategy": "diloco", "every": 5},
        {**_OWN_DATA, "train": {"optimizer": "muon"}},
    ),
    "streaming, slow cluster, different data": (_STREAMING, _SLOW_CLUSTER | _OWN_DATA),
    "decoupled, slow cluster, different data": (
        {"strategy": "decoupled", "every": 5, "scale_interval_by_speed": True},
        _OWN_DATA,
    ),
}
"""Each scenario's `sync` section and further changes. A slow synchronous cluster gets a fifth of its peer's batch. An
asynchronous one really takes five times as long."""


def growth_of(norms: Sequence[float]) -> float:
    """Return the largest fraction of its limit that an update reaches, if only the history is known."""
    history = UpdateHistory()
    fractions = [0.0]
    for norm in norms:
        update = UpdateNorms(norm**2, 0.0, _UNKNOWN_REACH, history.expected(_UNKNOWN_REACH))
        fractions.append(norm / norm_limit(update, [update]))
        history.accept([update])
    return max(fractions)


def _update_norms(rows: Sequence[Mapping[str, Any]]) -> list[float]:
    """Return numbers proportional to the norms of equally long updates with the logged distance and cosine."""
    synced = [row for row in rows if row.get("trunk_distance") and float(row["trunk_cosine"]) < 1]
    return [float(row["trunk_distance"]) / math.sqrt(1 - float(row["trunk_cosine"])) for row in synced]


def _recorded_logs() -> Iterator[tuple[str, list[dict[str, Any]]]]:
    """Yield the source and the rows of each cluster's log, and of each run in a table of outer steps."""
    recorded = ROOT / "notebooks" / "recorded"
    for path in sorted(recorded.rglob("merges.csv")):
        runs = defaultdict(list)
        with path.open() as file:
            for row in csv.DictReader(file):
                runs[row["run"], row["seed"]].append(row)
        yield from ((str(path.parent.relative_to(recorded)), rows) for rows in runs.values())
    for path in sorted(recorded.glob("*/*/metrics.jsonl")):
        yield path.parents[1].name, [*map(json.loads, path.read_text().splitlines())]
    with tarfile.open(ROOT / "tests" / "released" / "runs.tar.xz") as archive:
        for member in archive:
            if member.name.endswith("metrics.jsonl") and (log := archive.extractfile(member)):
                yield "released", [*map(json.loads, log)]


def _false_alarms(rows: Sequence[Mapping[str, Any]]) -> int:
    """Count the steps that the check of gradients would skip, or after which a checkpoint would count as diverged."""
    gradients = GradientCheck(ClusterHealth())
    trend = LossTrend()
    alarms = 0
    for row in rows:
        if row.get("grad_norm") is not None and row.get("loss") is not None:
            trend.record(row["loss"])
            alarms += not gradients.is_plausible(row["grad_norm"] ** 2) or bool(trend.describe_rise())
            gradients.accept(row["grad_norm"] ** 2)
    return alarms


def recorded() -> list[dict[str, Any]]:
    """Return one row for each source of recorded runs."""
    by_source = defaultdict(list)
    for source, rows in _recorded_logs():
        by_source[source].append(rows)
    return [
        {
            "source": source,
            "logs": len(logs),
            "updates": sum(len(_update_norms(rows)) for rows in logs),
            "fraction": max(growth_of(_update_norms(rows)) for rows in logs),
            "steps": sum("grad_norm" in row for rows in logs for row in rows),
            "alarms": sum(map(_false_alarms, logs)),
        }
        for source, logs in by_source.items()
    ]


def recipe_of(home: Path, scenario: str, steps: int) -> dict[str, Any]:
    """Return a LoRA fine-tune with replicated experts, a warm-up and a decaying learning rate."""
    sync, changes = SCENARIOS[scenario]
    recipe = finetune_recipe(
        home,
        save_base(home / "base"),
        sizes=(1, 1),
        steps=steps,
        warmup_steps=steps // 4,
        eps=1e-8,
        sections={**SLOW_LINK, "sync": sync},
    )
    if "data" in changes:
        draw = random.Random(0).random
        (home / "numbers.txt").write_text(",".join(f"{draw():.6f}" for _ in range(3000)))
        recipe["data"]["domains"]["numbers"] = {"source": "files", "files": str(home / "numbers.txt")}
    return changed(recipe, changes)


def train_and_compare(rank: Rank, recipe: dict[str, Any]) -> tuple[list[float], int]:
    """Train. Return the fraction of its limit that each checked update reached, and the number of exclusions."""
    fractions = []
    exclusions = 0

    def observed_limit(update: UpdateNorms, trained: Sequence[UpdateNorms]) -> float:
        limit = norm_limit(update, trained)
        fractions.append(update.norm / limit)
        return limit

    with run_on(rank, recipe) as run, mock.patch.object(update_check, "norm_limit", observed_limit):
        is_slow = run.fleet.config.sync.is_asynchronous and rank.place.cluster == 1
        for step in run.fleet.steps():
            with step:
                started_s = time.monotonic()
                step.forward_backward()
                time.sleep(is_slow * (_SLOWDOWN - 1) * (time.monotonic() - started_s))
            exclusions += sum(len(sync.poisoned) for sync in step.syncs)
    return fractions, exclusions


def live(fleets: Fleets, home: Path, scenario: str, steps: int) -> dict[str, Any]:
    """Train one healthy scenario."""
    results = [ranks[0] for ranks in fleets(1, 1).run(train_and_compare, recipe_of(home, scenario, steps))]
    return {
        "scenario": scenario,
        "checks": sum(len(fractions) for fractions, _ in results),
        "fraction": max(max(fractions) for fractions, _ in results),
        "exclusions": sum(exclusions for _, exclusions in results),
    }


def time_checks(rank: Rank, recipe: dict[str, Any]) -> tuple[float, float]:
    """Return the training thread's CPU seconds per step in the checks, and in total."""
    spent_s = []

    def timed(function: Callable[..., Any]) -> Callable[..., Any]:
        def wrapper(*arguments: Any, **options: Any) -> Any:
            started_s = time.thread_time()
            result = function(*arguments, **options)
            spent_s.append(time.thread_time() - started_s)
            return result

        return wrapper

    checks = {
        Containment: ["after_step"],
        GradientCheck: ["report", "accept"],
        optimizer_step.StepExecutor: ["_is_usable"],
        optimizer_step: ["find_exclusions"],
        ClusterHealth: ["record_step", "report"],
        UpdateHistory: ["measure"],
        ParameterSync: ["_plan"],
    }
    with run_on(rank, recipe) as run, contextlib.ExitStack() as patches:
        for owner, names in checks.items():
            for name in names:
                patches.enter_context(mock.patch.object(owner, name, timed(getattr(owner, name))))
        steps = recipe["train"]["steps"] - 1  # without the final checkpoint
        started_s = time.thread_time()
        for _ in range(steps):
            run.step()
        return sum(spent_s) / steps, (time.thread_time() - started_s) / steps


def cost(fleets: Fleets, home: Path, steps: int) -> dict[str, Any]:
    """Time the checks of a step, which do not grow with the model, and the scan of a checkpoint's weights."""
    recipe = recipe_of(home, next(iter(SCENARIOS)), steps)
    checks_s, step_s = fleets(1, 1).run(time_checks, recipe)[0][0]
    weights = torch.randn(2**25)
    scans_s = []
    for _ in range(5):
        started_s = time.process_time()
        is_exploded(weights)
        scans_s.append(time.process_time() - started_s)
    return {
        "checks_us": 1e6 * checks_s,
        "step_ms": 1e3 * step_s,
        "percent": 100 * checks_s / step_s,
        "scan_ns": 1e9 * statistics.median(scans_s) / len(weights),
    }


def main() -> None:
    """Run all three parts, and print a table for each."""
    parser = fleet.command_line("fault_tolerance.update_check", __doc__)
    parser.add_argument(
        "--steps", type=int, default=120, help="steps of each live run (default: %(default)s)"
    )
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory, contextlib.closing(Fleets()) as fleets:
        home = Path(directory)
        results = {
            "recorded": recorded(),
            "live": [
                live(fleets, home / str(index), name, options.steps) for index, name in enumerate(SCENARIOS)
            ],
            "cost": [cost(fleets, home / "cost", options.steps)],
        }
    tables = []
    for rows in results.values():
        columns = {
            key: f"{{{key}:.3g}}" if isinstance(value, float) else f"{{{key}}}"
            for key, value in rows[0].items()
        }
        tables.append(fleet.table(columns, rows))
    fleet.answer("fault_tolerance.update_check", results, "\n\n".join(tables), as_json=options.json)


if __name__ == "__main__":
    main()
