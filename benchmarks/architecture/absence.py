"""Measure the loss of the study's pinned model if one of its four sites is away for a quarter of the run.

The site is killed after 3/8 of the steps, and started again after 5/8. The number of steps is fixed, so its absence
also costs a sixteenth of the tokens. Each of the two runs takes about 30 CPU minutes. Recorded runs are skipped.
"""

from __future__ import annotations

import contextlib
import itertools
import shutil
import subprocess
import time
from pathlib import Path
from typing import Any

import psutil

from benchmarks.architecture.recipes import STEPS, package_command, write_recipe
from benchmarks.architecture.study import Run, settings_of
from benchmarks.architecture.variants import SITES
from benchmarks.fleet import ROOT, answer, command_line, say
from benchmarks.records import Record
from moe_fragment.launch.preflight import CoordinatorProcess
from moe_fragment.launch.processes import environment
from moe_fragment.observe import RunLog
from moe_fragment.observe.follow import Follower
from moe_fragment.settings.recipe import Recipe

RECORDED = ROOT / "docs" / "data" / "absence.csv"
CASES = ("away", "undisturbed")
_VARIANT = "few-half"
_RATE_FACTOR = 2.0
"""The study's tuned learning rate for that variant."""
_POLL_S = 0.5


def write_case(case: str, seed: int, data: Path, out: Path) -> tuple[Path, Recipe]:
    """Write the study's recipe, with the expert backups that a fleet on several machines has."""
    run = Run(variant=_VARIANT, fleet=case, rate_factor=_RATE_FACTOR, seed=seed)
    settings = {"out": str(out), "fabric.backup_bandwidth_fraction": 0.1, **settings_of(run)}
    path = write_recipe(out / "recipes" / run.name, data, clusters=SITES, seed=seed, settings=settings)[
        "recipe"
    ]
    rate = float(f"{_RATE_FACTOR * Recipe.load(path).train.learning_rate:.3g}")
    recipe = Recipe.load(path, [f"train.learning_rate={rate}"])
    tuned = Path(path).with_name("tuned.yaml")
    tuned.write_text(recipe.dump(), encoding="utf-8")
    return tuned, recipe


def kill(process: psutil.Popen) -> None:
    """End a cluster without a warning."""
    with contextlib.suppress(psutil.NoSuchProcess):
        for each in [process, *process.children(recursive=True)]:
            with contextlib.suppress(psutil.NoSuchProcess):
                each.kill()
    process.wait()


def train(path: Path, recipe: Recipe, *, has_absence: bool) -> dict[str, Any]:
    """Train from the beginning, and return the measured columns."""
    shutil.rmtree(recipe.run_directory, ignore_errors=True)
    first, *_, last = names = recipe.fleet().names
    with contextlib.ExitStack() as stack:
        coordinator = CoordinatorProcess(len(names), recipe.fabric)
        stack.callback(coordinator.close)

        def start(name: str) -> psutil.Popen:
            words = ("join", str(path), name, "--coordinator", coordinator.address, "--quiet")
            process = psutil.Popen(
                package_command(*words),
                env=environment(secret=coordinator.secret),
                stdout=subprocess.DEVNULL,
            )
            stack.callback(kill, process)
            return process

        clusters = {name: start(name) for name in names}
        follower = Follower(recipe.run_directory, [first], since=0.0)

        def wait_for(step: int) -> None:
            while (status := follower.latest_status()) is None or status.step < step:
                if clusters[first].poll() is not None:
                    raise RuntimeError(f"cluster {first} has exited; see {recipe.run_directory}")
                time.sleep(_POLL_S)

        if has_absence:
            wait_for(STEPS * 3 // 8)
            kill(clusters[last])
            wait_for(STEPS * 5 // 8)
            clusters[last] = start(last)
        if any(process.wait() for process in clusters.values()):
            raise RuntimeError(f"a cluster has failed; see {recipe.run_directory}")
    log = RunLog(recipe.run_directory)
    trained = log.steps[(log.steps["cluster"] == last) & (log.steps["tokens"] > 0)]
    summary = log.summary()
    return {"steps_away": STEPS - len(trained), "tokens": summary["tokens"], "loss": summary["eval_loss"]}


def main(argv: list[str] | None = None) -> None:
    parser = command_line("absence", __doc__)
    parser.add_argument("data", type=Path, help="the folder that `benchmarks.architecture.data` writes")
    parser.add_argument("--cases", nargs="+", choices=CASES, default=[*CASES])
    parser.add_argument("--seeds", nargs="+", type=int, default=[0])
    parser.add_argument("--out", type=Path, default=Path("runs/absence"), help="where the runs are kept")
    parser.add_argument("--record", type=Path, default=RECORDED, help="the CSV file of the results")
    options = parser.parse_args(argv)
    record = Record(path=options.record, keys=["case", "seed"], lock=options.out / "record.lock")
    for seed, case in itertools.product(options.seeds, options.cases):
        if not record.contains({"case": case, "seed": seed}):
            path, recipe = write_case(case, seed, options.data, options.out.resolve())
            result = train(path, recipe, has_absence=case == "away")
            record.add([{"case": case, "seed": seed, **result}])
            say(f"{case}, seed {seed}: {result}")
    rows = record.read()
    answer("absence", {"rows": rows.to_dict("records")}, rows.to_string(index=False), as_json=options.json)


if __name__ == "__main__":
    main()
